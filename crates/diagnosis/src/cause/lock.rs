//! Finds the transaction that a database's slow statements wait for.
//!
//! Locks are not visible on the wire, but their release is: statements that began at different times all end
//! right after another connection ends a transaction that was open throughout their wait.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_api::diagnosis::Cause;
use serde::Deserialize;

use super::{Case, Clue, Role, Slice, breakdown::worst};
use crate::series::quantile;
use crate::text::{clock, code, duration, link, plain, term};

/// Shorter statements end near some commit by chance.
pub(crate) const WAIT_MICROS_MIN: u64 = 100_000;
pub(crate) const TRANSACTION_VERBS: [&str; 7] =
    ["BEGIN", "START", "LOCK", "COMMIT", "ROLLBACK", "END", "UNLOCK"];
/// How many of those open a transaction.
const OPENING_VERBS: usize = 3;
/// Statements that take locks. With autocommit off, MySQL's clients begin a transaction with one of them.
pub(crate) const WRITE_PATTERN: &str = r"(?i)^\s*(UPDATE|DELETE|INSERT|REPLACE)\s|\sFOR (UPDATE|SHARE)";
/// A statement without a table is how a transaction sleeps.
const SLEEPS: [&str; 2] = ["SELECT", "DO"];
/// How long the waiting statements may take once the lock is free.
const WAKE_MICROS: u64 = 80_000;

/// A slow statement, a write to MySQL, or one of the [`TRANSACTION_VERBS`]. Times are Unix microseconds.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Statement {
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) agent: u32,
    pub(crate) flow: u64,
    pub(crate) client: String,
    /// The verb and the first table.
    pub(crate) endpoint: String,
}

/// A transaction, or a slow statement outside of one.
#[derive(Clone, Copy)]
struct Hold<'a> {
    first: &'a Statement,
    /// `None` while it is open.
    last: Option<&'a Statement>,
    /// Whether it contains one of the waiting statements.
    is_waiting: bool,
}

pub(super) fn holder(case: &Case) -> Option<Clue> {
    let is_closing = |endpoint: &str| TRANSACTION_VERBS[OPENING_VERBS..].contains(&endpoint);
    let awake = || case.details.endpoints.iter().filter(|it| !SLEEPS.contains(&it.name.as_str()));
    let endpoint =
        worst(case, awake()).map(|it| it.name.as_str()).filter(|it| case.is_waiting() && !is_closing(it))?;
    let is_slow = |it: &Statement| it.end >= it.start + WAIT_MICROS_MIN;
    // A statement that is usually fast waits too, for the same lock or for a server that stalls. But a slow
    // BEGIN is a whole transaction.
    let usually_fast: BTreeSet<&str> = awake()
        .filter(|it| it.counts.before.requests > 0.0 && it.name != "BEGIN")
        .filter(|it| it.counts.before.mean_micros() < WAIT_MICROS_MIN as f64 / 2.0)
        .map(|it| it.name.as_str())
        .collect();
    let is_waiting = |it: &Statement| {
        is_slow(it) && (it.endpoint == endpoint || usually_fast.contains(it.endpoint.as_str()))
    };
    let since = u64::from(case.window().since) * 1_000_000;
    let statements = &case.details.statements;
    let waiting: Vec<_> =
        statements.iter().filter(|it| it.end >= since && it.endpoint == endpoint && is_slow(it)).collect();
    let holds = holds(statements, is_waiting);
    let (client, detail) = released(&holds, &waiting).or_else(|| still_open(case, &holds, since))?;
    let text = format!("{} waits for a transaction of {}, {detail}", code(endpoint), plain(client));
    let filter = format!("{} {}", term("client", client), term("server", case.service));
    let link = link("requests", "", case.window(), &[("filter", &filter)]);
    Some(Clue::new(Role::Fault, Cause::Lock, text, link).about(plain(client)))
}

/// The holds that do not wait themselves. `statements` must be ordered by their start.
fn holds(statements: &[Statement], is_waiting: impl Fn(&Statement) -> bool) -> Vec<Hold<'_>> {
    let mut open: BTreeMap<(u32, u64), Hold> = BTreeMap::new();
    // With autocommit off, only the COMMIT reveals that the statements before it were a transaction.
    let mut implicit: BTreeMap<(u32, u64), Hold> = BTreeMap::new();
    let mut holds = vec![];
    for statement in statements {
        let connection = (statement.agent, statement.flow);
        let verb =
            TRANSACTION_VERBS.iter().position(|verb| statement.endpoint.split(' ').next() == Some(verb));
        // A slow BEGIN is a whole transaction in one request.
        let is_opening = verb.is_some_and(|at| at < OPENING_VERBS);
        let is_slow = statement.end >= statement.start + WAIT_MICROS_MIN;
        let hold = Hold { first: statement, last: Some(statement), is_waiting: is_waiting(statement) };
        if verb.is_none() && !open.contains_key(&connection) {
            implicit.entry(connection).or_insert(hold).is_waiting |= hold.is_waiting;
        } else if let Some(transaction) = implicit.remove(&connection).filter(|_| !is_opening) {
            open.insert(connection, transaction);
        }
        match open.get_mut(&connection) {
            Some(transaction) if verb.is_none() || is_opening => transaction.is_waiting |= hold.is_waiting,
            // A transaction that mostly commits waits for the disk or a replica, like whatever ends with it.
            Some(it) if is_slow && it.first.start + statement.end >= 2 * statement.start => {
                open.remove(&connection);
            }
            Some(_) => holds.extend(open.remove(&connection).map(|it| Hold { last: hold.last, ..it })),
            None if is_opening && !is_slow => drop(open.insert(connection, Hold { last: None, ..hold })),
            None if is_slow && (verb.is_none() || is_opening) => holds.push(hold),
            None => {}
        }
    }
    holds.extend(open.into_values());
    holds.retain(|hold| !hold.is_waiting);
    holds.sort_by_key(|hold| hold.last.map(|last| last.end));
    holds
}

/// The client whose holds end right before most of the waiting statements do.
fn released<'a>(holds: &[Hold<'a>], waiting: &[&Statement]) -> Option<(&'a str, String)> {
    let mut votes: BTreeMap<&str, (usize, BTreeSet<_>)> = BTreeMap::new();
    for statement in waiting {
        let first =
            holds.partition_point(|it| it.last.is_none_or(|last| last.end + WAKE_MICROS < statement.end));
        let near = holds[first..].iter().filter_map(|hold| Some((hold.first, hold.last?)));
        let mut near = near.take_while(|(_, last)| last.end <= statement.end + WAKE_MICROS);
        let is_holder = |(first, last): &(&Statement, &Statement)| {
            // When the whole server stalls, a slow statement ends together with all others.
            let is_own_fault = std::ptr::eq(*first, *last) && first.client == statement.client;
            first.start <= statement.start && last.start <= statement.end && !is_own_fault
        };
        if let Some((first, last)) = near.find(is_holder) {
            let (count, spans) = votes.entry(&first.client).or_default();
            *count += 1;
            spans.insert((first.start, last.end));
        }
    }
    let (client, (count, spans)) = votes.into_iter().max_by_key(|(_, (count, _))| *count)?;
    let typical = quantile(spans.iter().map(|(start, end)| end.saturating_sub(*start) as f64), 0.5);
    (count >= 3 && 2 * count >= waiting.len())
        .then(|| (client, format!("which stays open for {}", duration(typical))))
}

/// The client of the first transaction that began with the incident and has not ended.
fn still_open<'a>(case: &Case, holds: &[Hold<'a>], since: u64) -> Option<(&'a str, String)> {
    let during = case.node.comparison().during;
    let began = since.saturating_sub(60_000_000)..since + 20_000_000;
    let open = holds.iter().filter(|hold| hold.last.is_none() && began.contains(&hold.first.start));
    let first = open.map(|hold| hold.first).min_by_key(|first| first.start)?;
    let time = clock(u32::try_from(first.start / 1_000_000).ok()?);
    // A database that hangs as a whole also leaves transactions open, but on behalf of those that wait.
    let counts = |slices: &[Slice], name: &str| {
        slices.iter().find(|it| it.name == name).map(|it| it.counts.during).unwrap_or_default()
    };
    let own = counts(&case.details.clients, &first.client);
    let sleeping: f64 = SLEEPS.iter().map(|name| counts(&case.details.endpoints, name).pending).sum();
    (during.pending + during.failures() > own.pending && own.pending <= sleeping && own.failures() == 0.0)
        .then(|| (first.client.as_str(), format!("which has been open since {time}")))
}
