//! The selections of a diagnosis, and the conversion of their rows.
//!
//! They all name the observation point. The query core then returns both sides' observations instead of
//! choosing one, which halves the cost and shows where clients and servers disagree.

mod details;
mod outages;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    marker::PhantomData,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use futures::try_join;
use metaflow_query::selection::{
    Aggregate, Expr, ExprKind, Operator, Predicate, Selection, Step, TimeRange, field,
};
use metaflow_schema::enums::ObservationPoint;
use serde::de::{self, Deserialize, DeserializeOwned, Deserializer, SeqAccess, value::SeqAccessDeserializer};

use crate::Source;
use crate::cause::EXIT_SECONDS;
use crate::changes::{FATAL_SIGNALS, LIFETIME_MICROS_MIN};
use crate::health::Traffic;
use crate::series::{BUCKET_SECONDS, Counts, Side, Sides, bucket};
use crate::survey::Outline;
use outages::Outage;

/// How far back a baseline can be.
const HISTORY_SECONDS: u32 = 1_800;
/// The survey's recent period, which includes the last count of pending requests.
const RECENT_SECONDS: u32 = 70;
const SURVEY_STEP_SECONDS: u32 = 240;
/// Such a result takes about 15 MB.
const SERIES_ROWS_MAX: u64 = 250_000;

/// The columns of [`Counts`] that the tables have.
const METRICS: [&str; 7] =
    ["request", "response", "server_error", "client_error", "timeout", "rrt", "pending"];

/// Reads what a diagnosis at one time needs.
pub(crate) struct Reader<'a, S> {
    source: &'a S,
    /// The last second that is read.
    end: u32,
    /// The kinds of rows of which there were too many.
    truncated: Mutex<BTreeSet<&'static str>>,
}

/// A row of [`requests`]: the counts, and then the group's keys as a tuple.
struct Keyed<K>(Counts, K);

impl<'a, S: Source> Reader<'a, S> {
    pub(crate) fn new(source: &'a S, end: u32) -> Self {
        Self { source, end, truncated: Mutex::default() }
    }

    pub(crate) fn notes(&self) -> Vec<String> {
        let truncated = self.truncated.lock().unwrap_or_else(PoisonError::into_inner);
        truncated.iter().map(|what| format!("there were too many {what} to read them all")).collect()
    }

    /// Coarse figures of all services. The past comes from the rollups. The present has the rows of both
    /// sides, so that a client's timeouts show before their minute has closed.
    pub(crate) async fn outlines(&self) -> Result<BTreeMap<String, Outline>, S::Error> {
        let recent_start = self.end.saturating_sub(RECENT_SECONDS);
        // A peer can only be named by its own rows, so naming would add nothing but cost.
        let by_service = |rows: Selection| rows.group_by([field("auto_service_1")]).stored_tags();
        let last_minute = (self.end / 60 * 60).saturating_sub(61);
        let earlier = between(self.history_start().min(last_minute), last_minute);
        let history = Selection::new("application_map.1m").range(earlier).select(METRICS.map(sum));
        let history = by_service(history).step(step(SURVEY_STEP_SECONDS));
        let recent =
            by_service(requests("application_map.1s", self.since(recent_start.min(last_minute + 1))));
        let is_recent = Expr::from(field("time").compare(Operator::GreaterEqual, recent_start));
        let (recent, history) = try_join!(
            self.all::<Keyed<(String, u8)>>("services", recent.group_by([is_recent]).limit(SERIES_ROWS_MAX)),
            self.all::<Keyed<(String, u32)>>("services", history.limit(SERIES_ROWS_MAX)),
        )?;
        let mut outlines: BTreeMap<String, Outline> = BTreeMap::new();
        for Keyed(counts, (service, _)) in history {
            outlines.entry(service).or_default().history.push(counts);
        }
        for Keyed(counts, (service, is_recent)) in recent {
            let outline = outlines.entry(service).or_default();
            if is_recent == 1 { outline.recent = counts } else { outline.history.push(counts) }
        }
        outlines.remove("");
        Ok(outlines)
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

    /// The requests and failed connections to these services.
    pub(crate) async fn traffic(
        &self,
        services: &[&str],
        outages: &[Outage],
    ) -> Result<BTreeMap<String, Traffic>, S::Error> {
        let mut all: BTreeMap<String, Traffic> = BTreeMap::new();
        if services.is_empty() {
            return Ok(all);
        }
        let selection = self
            .series(self.history_start())
            .filter(field("auto_service_1").is_in(services.iter().copied()))
            .group_by([field("auto_service_1")]);
        let (rows, failures) = try_join!(
            self.all::<Keyed<(u32, u8, String)>>("requests", selection),
            self.failed_connections(outages)
        )?;
        for Keyed(counts, (time, is_client, service)) in rows {
            all.entry(service).or_default().sides.add(side(is_client), time, counts);
        }
        for (outage, series) in outages.iter().zip(failures) {
            let traffic = all.entry(outage.service.clone()).or_default();
            traffic.unreachable.push(outage.unreachable.clone());
            for (time, failed_connections) in series {
                traffic.sides.add(Side::Client, time, Counts { failed_connections, ..Counts::default() });
            }
        }
        Ok(all)
    }

    /// The requests of these clients by server. Each client has an entry.
    pub(crate) async fn calls(
        &self,
        clients: &[&str],
        from: u32,
    ) -> Result<BTreeMap<String, BTreeMap<String, Sides>>, S::Error> {
        let selection = self
            .series(from.max(self.history_start()))
            .filter(field("auto_service_0").is_in(clients.iter().copied()))
            .group_by([field("auto_service_0"), field("auto_service_1")]);
        let rows: Vec<Keyed<(u32, u8, String, String)>> = self.all("calls", selection).await?;
        let mut calls: BTreeMap<String, BTreeMap<String, Sides>> =
            clients.iter().map(|client| ((*client).to_owned(), BTreeMap::new())).collect();
        for Keyed(counts, (time, is_client, client, server)) in rows {
            if !server.is_empty() {
                calls.entry(client).or_default().entry(server).or_default().add(
                    side(is_client),
                    time,
                    counts,
                );
            }
        }
        Ok(calls)
    }

    /// Counts by bucket and side. The limit cuts off the oldest.
    fn series(&self, from: u32) -> Selection {
        requests("application_map.1s", self.since(from))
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
            self.truncated.lock().unwrap_or_else(PoisonError::into_inner).insert(what);
        }
        Ok(rows)
    }

    fn history_start(&self) -> u32 {
        bucket(self.end.saturating_sub(HISTORY_SECONDS))
    }

    fn since(&self, from: u32) -> TimeRange {
        between(from.min(self.end), self.end)
    }
}

fn between(from: u32, to: u32) -> TimeRange {
    TimeRange::between(from.into(), to.into())
}

fn step(seconds: u32) -> Step {
    Step { width: Duration::from_secs(seconds.into()), fill: None }
}

fn sum(metric: &str) -> Aggregate {
    Aggregate::Sum(metric.into())
}

/// A selection of [`Keyed`] rows, to which the caller adds the keys.
fn requests(table: &str, range: TimeRange) -> Selection {
    // Where there is an agent, it has the same requests as the spans, which may be sampled.
    let is_unobserved = Predicate::Any(vec![
        Predicate::Exists(field("host_id_1")),
        field("span_role").equals("call"),
        Predicate::All(vec![observed_by(Side::Client), Predicate::Exists(field("host_id_0"))]),
    ])
    .negated();
    Selection::new(table)
        .range(range)
        .filter(Predicate::Any(vec![observed_by_agents(), is_unobserved]))
        .select(METRICS.map(sum))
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
        let mut values = [0.0; METRICS.len()];
        for (at, value) in values.iter_mut().enumerate() {
            *value = row.next_element()?.ok_or_else(|| de::Error::invalid_length(at, &self))?;
        }
        let [requests, responses, server_errors, client_errors, timeouts, micros, pending] = values;
        let failed_connections = 0.0;
        let counts = Counts {
            requests,
            responses,
            server_errors,
            client_errors,
            timeouts,
            micros,
            pending,
            failed_connections,
        };
        Ok(Keyed(counts, K::deserialize(SeqAccessDeserializer::new(row))?))
    }
}
