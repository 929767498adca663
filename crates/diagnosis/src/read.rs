//! The selections of a diagnosis, and the conversion of their rows.
//!
//! Those of seconds name the observation point. The query core then returns both sides' observations instead
//! of choosing one, which halves the cost and shows where clients and servers disagree. Those of minutes read
//! the rollups, and the minutes of all services come from [`Source::services`].

mod calls;
mod changes;
mod details;
mod minutes;
mod outages;
mod risks;
mod samples;

pub(crate) use risks::CANDIDATES_MAX;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    marker::PhantomData,
    ops::Range,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use futures::try_join;
use metaflow_query::selection::{
    Aggregate, Arithmetic, Expr, ExprKind, Literal, Operator, Predicate, Selection, Step, TimeRange, field,
};
use metaflow_schema::enums::ObservationPoint;
use serde::de::{self, Deserialize, DeserializeOwned, Deserializer, SeqAccess, value::SeqAccessDeserializer};

use crate::Source;
use crate::cause::EXIT_SECONDS;
use crate::changes::{FATAL_SIGNALS, LIFETIME_MICROS_MIN};
use crate::health::Traffic;
use crate::series::{BUCKET_SECONDS, Counts, Side, Sides, bucket};
use outages::Outage;

/// How far back a baseline can be.
const HISTORY_SECONDS: u32 = 1_800;
/// The survey's recent period, which includes the last count of pending requests.
const RECENT_SECONDS: u32 = 70;
/// Such a result takes about 15 MB.
const SERIES_ROWS_MAX: u64 = 250_000;

/// Reads what a diagnosis at one time needs.
pub(crate) struct Reader<'a, S> {
    source: &'a S,
    /// The last second that is read.
    pub(crate) end: u32,
    /// What could not be read.
    notes: Mutex<BTreeSet<String>>,
}

/// The last minute's requests to all services.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    pub(crate) services: BTreeMap<String, Counts>,
    /// The rows that were read, which is most of what a survey costs.
    pub(crate) rows: f64,
    /// Whether any of them stand for spans.
    pub(crate) has_spans: bool,
}

/// A row of [`requests`]: the counts, and then the group's keys as a tuple.
struct Keyed<K>(Counts, K);

impl<'a, S: Source> Reader<'a, S> {
    pub(crate) fn new(source: &'a S, end: u32) -> Self {
        Self { source, end, notes: Mutex::default() }
    }

    pub(crate) fn notes(&self) -> Vec<String> {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner).iter().cloned().collect()
    }

    pub(crate) fn note(&self, text: String) {
        self.notes.lock().unwrap_or_else(PoisonError::into_inner).insert(text);
    }

    /// The result of a read that a diagnosis can do without, or else a note.
    pub(crate) fn optional<T>(&self, what: &str, result: Result<T, S::Error>) -> Option<T> {
        result.map_err(|error| self.note(format!("failed to read {what}: {error:.300}"))).ok()
    }

    /// These have the rows of both sides, so that a client's timeouts show before their minute has closed.
    pub(crate) async fn recent(&self) -> Result<Recent, S::Error> {
        // A peer can only be named by its own rows, so naming would add nothing but cost.
        let selection = Selection::new("application_map.1s")
            .range(self.since(self.end.saturating_sub(RECENT_SECONDS)))
            .select(count_columns())
            .select([Aggregate::Count.into(), Aggregate::Count.filter(observed_by_agents().negated())])
            .group_by([field("auto_service_1"), is_primary().into()])
            .stored_tags()
            .limit(SERIES_ROWS_MAX);
        let mut recent = Recent::default();
        for Keyed(counts, (rows, spans, service, is_primary)) in
            self.all::<Keyed<(f64, f64, String, u8)>>("services", selection).await?
        {
            recent.rows += rows;
            recent.has_spans |= spans > 0.0;
            recent.services.extend((is_primary == 1).then_some((service, counts)));
        }
        recent.services.remove("");
        Ok(recent)
    }

    /// The programs of which a process has recently been killed.
    pub(crate) async fn crashed(&self) -> Result<BTreeSet<String>, S::Error> {
        let is_killed = Predicate::All(vec![
            field("event_type").equals("exit"),
            field("signal_name").is_in(FATAL_SIGNALS),
            field("duration").compare(Operator::GreaterEqual, LIFETIME_MICROS_MIN),
        ]);
        let selection = Selection::new("process_event")
            .range(self.since(self.end.saturating_sub(EXIT_SECONDS)))
            .filter(Predicate::Any(vec![field("event_type").equals("oom"), is_killed]))
            .filter(Predicate::Exists(field("process")))
            .group_by([field("auto_service")])
            .order_by(field("auto_service"))
            .limit(100);
        Ok(self.all("crashes", selection).await?.into_iter().map(|(service,): (String,)| service).collect())
    }

    /// The requests and failed connections to these services. See [`Self::served`] for `counted`.
    pub(crate) async fn traffic(
        &self,
        services: &[&str],
        counted: impl Fn(&str) -> bool + Send,
        outages: &[Outage],
    ) -> Result<BTreeMap<String, Traffic>, S::Error> {
        let mut all: BTreeMap<String, Traffic> = BTreeMap::new();
        if services.is_empty() {
            return Ok(all);
        }
        let history = self.history_start()..self.end.saturating_add(1);
        let (served, failures) =
            try_join!(self.served(services, counted, history), self.failed_connections(outages))?;
        all.extend(
            served.into_iter().map(|(service, sides)| (service, Traffic { sides, unreachable: vec![] })),
        );
        for (outage, series) in outages.iter().zip(failures) {
            let traffic = all.entry(outage.service.clone()).or_default();
            traffic.unreachable.push(outage.unreachable.clone());
            for (time, failed_connections) in series {
                traffic.sides.add(Side::Client, time, Counts { failed_connections, ..Counts::default() });
            }
        }
        Ok(all)
    }

    /// The requests to these services in a period. If the rollup job has `counted` a server's side that no
    /// agent has observed, it has chosen the server's spans.
    pub(crate) async fn served(
        &self,
        services: &[&str],
        counted: impl Fn(&str) -> bool + Send,
        period: Range<u32>,
    ) -> Result<BTreeMap<String, Sides>, S::Error> {
        let (mut all, mut wanted) = (BTreeMap::<String, Sides>::new(), services.to_vec());
        for is_from_spans in [false, true] {
            if wanted.is_empty() {
                break;
            }
            let selection = Self::series(&period, is_from_spans)
                .filter(field("auto_service_1").is_in(wanted.iter().copied()))
                .group_by([field("auto_service_1")]);
            let rows: Vec<Keyed<(u32, u8, String)>> = self.all("requests", selection).await?;
            for Keyed(counts, (time, is_client, service)) in rows {
                let sides = all.entry(service).or_default();
                sides.add(side(is_client), time, counts);
                sides.is_from_spans = is_from_spans;
            }
            wanted.retain(|name| counted(name) && all.get(*name).is_none_or(|sides| sides.server.is_empty()));
        }
        Ok(all)
    }

    /// Counts by bucket and side. The limit cuts off the oldest.
    fn series(period: &Range<u32>, is_from_spans: bool) -> Selection {
        requests(within(period), is_from_spans)
            .step(step(BUCKET_SECONDS))
            .group_by([observed_by(Side::Client).into()])
            .order_by_descending(ExprKind::Bucket)
            .limit(SERIES_ROWS_MAX)
    }

    /// The rows of a selection whose limit is not meant to be reached.
    async fn all<R: DeserializeOwned + Send>(
        &self,
        what: &'static str,
        selection: Selection,
    ) -> Result<Vec<R>, S::Error> {
        let limit = selection.limit;
        let rows: Vec<R> = self.source.select(selection).await?;
        if rows.len() as u64 >= limit {
            self.note(format!("there were too many {what} to read them all"));
        }
        Ok(rows)
    }

    async fn rows_if<R: DeserializeOwned + Send>(
        &self,
        is_needed: bool,
        selection: Selection,
    ) -> Result<Vec<R>, S::Error> {
        if is_needed { self.source.select(selection).await } else { Ok(vec![]) }
    }

    pub(crate) fn history_start(&self) -> u32 {
        bucket(self.end.saturating_sub(HISTORY_SECONDS))
    }

    fn since(&self, from: u32) -> TimeRange {
        between(from.min(self.end), self.end)
    }
}

fn between(from: u32, to: u32) -> TimeRange {
    TimeRange::between(from.into(), to.into())
}

fn within(period: &Range<u32>) -> TimeRange {
    between(period.start, period.end.saturating_sub(1).max(period.start))
}

fn is_within(period: &Range<u32>) -> Predicate {
    Predicate::All(vec![
        field("time").compare(Operator::GreaterEqual, period.start),
        field("time").compare(Operator::Less, period.end),
    ])
}

fn difference(left: Expr, right: Expr) -> Expr {
    ExprKind::Arithmetic(Box::new(left), Arithmetic::Subtract, Box::new(right)).into()
}

/// A condition on groups: `value` is at least `factor` times `other`, plus `margin`.
fn exceeds(value: Expr, factor: f64, other: Expr, margin: f64) -> Predicate {
    let scaled =
        ExprKind::Arithmetic(Box::new(other), Arithmetic::Multiply, Box::new(Literal::Float(factor).into()));
    difference(value, scaled.into()).compare(Operator::GreaterEqual, Literal::Float(margin))
}

fn step(seconds: u32) -> Step {
    Step { width: Duration::from_secs(seconds.into()), fill: None }
}

/// The columns of [`Counts`] that the tables have.
fn count_columns() -> impl Iterator<Item = Aggregate> {
    let sums = ["request", "response", "server_error", "client_error", "timeout", "rrt", "pending"];
    sums.map(sum).into_iter().chain([Aggregate::Max("rrt".into())])
}

fn sum(metric: &str) -> Aggregate {
    Aggregate::Sum(metric.into())
}

/// A selection of [`Keyed`] rows, to which the caller adds the keys.
fn requests(range: TimeRange, is_from_spans: bool) -> Selection {
    let filter = if is_from_spans { is_server_span() } else { is_primary() };
    Selection::new("application_map.1s").range(range).filter(filter).select(count_columns())
}

/// The rows of agents, and those of spans where none runs. An agent has the same requests as the spans, which
/// may be sampled.
fn is_primary() -> Predicate {
    let is_observed = Predicate::Any(vec![
        Predicate::Exists(field("host_id_1")),
        field("span_role").equals("call"),
        Predicate::All(vec![observed_by(Side::Client), Predicate::Exists(field("host_id_0"))]),
    ]);
    Predicate::Any(vec![observed_by_agents(), is_observed.negated()])
}

fn is_server_span() -> Predicate {
    field("observation_point").equals(ObservationPoint::ServerApp as u8)
}

fn observed_by_agents() -> Predicate {
    field("observation_point").compare(Operator::LessEqual, ObservationPoint::Local as u8)
}

/// The rows of one side. An interface between the two counts as the client's.
fn observed_by(side: Side) -> Predicate {
    use ObservationPoint::{Client, ClientApp, ClientProcess, Local, Rest, Server, ServerApp, ServerProcess};
    let points: &[ObservationPoint] = match side {
        Side::Client => &[Rest, Client, ClientProcess, ClientApp],
        Side::Server => &[Server, ServerProcess, Local, ServerApp],
    };
    field("observation_point").is_in(points.iter().map(|point| *point as u8))
}

fn side(is_client: u8) -> Side {
    if is_client == 1 { Side::Client } else { Side::Server }
}

impl<'de, K: Deserialize<'de>> Deserialize<'de> for Keyed<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(KeyedVisitor(PhantomData))
    }
}

struct KeyedVisitor<K>(PhantomData<K>);

impl<'de, K: Deserialize<'de>> de::Visitor<'de> for KeyedVisitor<K> {
    type Value = Keyed<K>;

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("counts followed by keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut row: A) -> Result<Keyed<K>, A::Error> {
        let mut values = [0.0; 8];
        for (at, value) in values.iter_mut().enumerate() {
            let cell: Option<f64> =
                row.next_element()?.ok_or_else(|| de::Error::invalid_length(at, &self))?;
            *value = cell.unwrap_or(0.0);
        }
        let [requests, responses, server_errors, client_errors, timeouts, micros, pending, micros_max] =
            values;
        let failed_connections = 0.0;
        let counts = Counts {
            requests,
            responses,
            server_errors,
            client_errors,
            timeouts,
            micros,
            micros_max,
            pending,
            failed_connections,
        };
        Ok(Keyed(counts, K::deserialize(SeqAccessDeserializer::new(row))?))
    }
}
