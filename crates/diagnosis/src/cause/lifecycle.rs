//! Causes among the things that happened to a service's processes.

use std::ops::RangeInclusive;

use metaflow_api::diagnosis::Cause;

use super::{Case, Clue, Consumer, Role};
use crate::changes::{Action, Change};
use crate::health::Signal;
use crate::series::Window;
use crate::text::{clock, link, plain};

/// For how long a crash is reported if requests show nothing of it.
pub(crate) const EXIT_SECONDS: u32 = 120;
/// How long before and after the start of an incident a change still counts as its beginning. A longer time
/// would blame the fix for one incident for the next.
const BEFORE_SECONDS: u32 = 40;
const AFTER_SECONDS: u32 = 25;

/// A process died or was stopped, and the service has not got over it.
pub(super) fn end(case: &Case) -> Option<Clue> {
    let from = match case.signal() {
        Signal::Exit => crashing_since(case)?,
        _ => case.window().since.saturating_sub(BEFORE_SECONDS),
    };
    let since = |actions: &[Action]| -> Vec<&Change> {
        case.details.changes.iter().filter(|it| it.time >= from && actions.contains(&it.action)).collect()
    };
    let is_absent = case.is_absent();
    let (killed, ended) = (since(&[Action::Killed]), since(&[Action::Killed, Action::Failed]));
    let has_started =
        |change: &Change| since(&[Action::Started, Action::Deployed]).iter().any(|it| it.time >= change.time);
    // Tests and jobs are ended with SIGKILL, and nothing starts them again.
    let is_crash = |last: &&Change| last.subject != "SIGKILL" || has_started(last);
    let is_crashing = match case.signal() {
        Signal::Exit => killed.last().is_some_and(is_crash),
        _ => killed.len() > 1,
    };
    let (mut stopped, suspended) = (since(&[Action::Stopped]), since(&[Action::Suspended]));
    if stopped.is_empty() {
        stopped = since(&[Action::Exited]);
    }
    let is_running = stopped.last().is_some_and(|last| has_started(last));
    let candidates = [
        (Cause::OutOfMemory, since(&[Action::OutOfMemory]), true),
        (Cause::Crash, killed, is_absent || is_crashing),
        (Cause::Stopped, suspended, case.is_waiting() || is_absent),
        (Cause::Stopped, stopped, is_absent && !is_running && !case.is_waiting() && ended.is_empty()),
        (Cause::Crash, ended, is_absent && !case.is_waiting()),
    ];
    let (cause, changes, _) =
        candidates.into_iter().find(|(_, changes, holds)| *holds && !changes.is_empty())?;
    let last = changes.last()?;
    let time = clock(last.time);
    let text = match changes.len() {
        1 => format!("it {} at {time}", last.text),
        times => format!("it {} {times} times, last at {time}", last.text),
    };
    let link = if cause == Cause::OutOfMemory { case.tab_link("instances") } else { case.service_link() };
    Some(Clue::new(Role::End, cause, text, link).about(&last.subject))
}

/// The first of the crashes that follow each other closely until now.
pub(super) fn crashing_since(case: &Case) -> Option<u32> {
    let changes = case.details.changes.iter().rev();
    let mut since = None;
    for change in changes.filter(|it| matches!(it.action, Action::OutOfMemory | Action::Killed)) {
        if change.time + EXIT_SECONDS < since.unwrap_or_else(|| case.window().end) {
            break;
        }
        since = Some(change.time);
    }
    since
}

pub(super) fn deployment(case: &Case) -> Option<Clue> {
    at_start(case, Role::Release, &[Action::Deployed])
}

/// Without a version, a new process is the only sign of a deployment, and SIGHUP of a new configuration.
pub(super) fn restart(case: &Case) -> Option<Clue> {
    at_start(case, Role::Restart, &[Action::Started, Action::Reloaded]).filter(|_| end(case).is_none())
}

/// The service waits for the results of jobs, and workers of their queue have gone since it began to.
pub(super) fn lost_consumer(case: &Case) -> Option<Clue> {
    use Action::{Deployed, Exited, Failed, Killed, OutOfMemory, Started, Stopped, Suspended};
    case.details.consumers.iter().find_map(|Consumer { name, broker, changes }| {
        let is_end =
            |it: &Change| matches!(it.action, OutOfMemory | Killed | Failed | Exited | Stopped | Suspended);
        let end = changes.iter().find(|it| is_end(it) && onset(case).contains(&it.time))?;
        // A rolling update starts a process before it stops another.
        let is_replaced = (changes.iter())
            .any(|it| matches!(it.action, Started | Deployed) && it.time >= *onset(case).start());
        let text = format!(
            "a process of {}, which takes work from {}, {} at {} and was not replaced",
            plain(name),
            plain(broker),
            end.text,
            clock(end.time)
        );
        let link = link("service", name, case.window(), &[]);
        (!is_replaced).then(|| Clue::new(Role::Fault, Cause::Backlog, text, link).about(plain(name)))
    })
}

/// The times at which a change counts as the beginning.
pub(super) fn onset(case: &Case) -> RangeInclusive<u32> {
    let Window { since, is_sparse, .. } = *case.window();
    // A sparse symptom's start is only known to a minute or two.
    let margin = if is_sparse { 60 } else { 0 };
    since.saturating_sub(BEFORE_SECONDS + margin)..=since.saturating_add(AFTER_SECONDS + margin)
}

fn at_start(case: &Case, role: Role, actions: &[Action]) -> Option<Clue> {
    let times = onset(case);
    let all = || case.details.changes.iter().filter(|it| actions.contains(&it.action));
    // Something that happens all the time is near every incident.
    let is_rare = all().filter(|it| it.time < *times.start()).count() < 5;
    let change = all().find(|it| is_rare && times.contains(&it.time))?;
    let text = format!("it {} at {}, when this began", change.text, clock(change.time));
    Some(Clue::new(role, Cause::Deployment, text, case.service_link()).about(&change.subject))
}
