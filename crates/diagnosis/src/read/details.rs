//! Reads the details of one service: its changes, and what the rules for causes compare.

use std::collections::{BTreeMap, BTreeSet};

use futures::try_join;
use metaflow_api::diagnosis::State;
use metaflow_query::patterns;
use metaflow_query::selection::{Aggregate, Expr, Operator, Predicate, Selection, TimeRange, field};
use metaflow_schema::enums::{L7Protocol, LogLevel, ObservationPoint, RequestClass, ResponseStatus};
use serde::de::DeserializeOwned;

use super::{Keyed, Reader, observed_by, observed_by_agents, requests, step, sum};
use crate::Source;
use crate::cause::{
    Details, Host, Instance, LogPattern, Packets, Slice, Statement, TRANSACTION_VERBS, WAIT_MICROS_MIN,
    WRITE_PATTERN,
};
use crate::changes::{self, Change, Event, LIFETIME_MICROS_MIN, Sighting};
use crate::graph::Node;
use crate::health::Signal;
use crate::series::{BUCKET_SECONDS, Comparison, Side, Window, ratio};

/// How long before an incident changes are read, to know which ones are usual.
const CHANGES_SECONDS: u32 = 600;
const EVENTS_MAX: u64 = 5_000;
/// The number of time buckets for versions, and of rows for them.
const VERSION_BUCKETS: u32 = 300;
const SIGHTINGS_MAX: u64 = 3_000;
/// The busiest values of a tag that are compared.
const SLICES_MAX: u64 = 2_000;
const STATEMENTS_MAX: u64 = 10_000;
const STACKS_MAX: u64 = 3_000;
/// The service of all public addresses.
const INTERNET: &str = metaflow_schema::enums::Kind::Internet.name();
const LOG_SHAPES_MAX: u64 = 500;

impl<S: Source> Reader<'_, S> {
    pub(crate) async fn details(&self, service: &str, node: &Node) -> Result<Details, S::Error> {
        let (window, signal) = (&node.symptom.window, node.symptom.signal);
        let changes = self.changes(service, window.since.saturating_sub(CHANGES_SECONDS));
        if matches!(signal, Signal::Exit | Signal::Silence) {
            return Ok(Details { changes: changes.await?, ..Details::default() });
        }
        let scope = Scope { service, window, side: node.symptom.side };
        if node.symptom.state == State::Down && !node.is_waiting() {
            // There are no requests to compare.
            let (changes, log_patterns) = try_join!(Box::pin(changes), self.log_patterns(&scope))?;
            return Ok(Details { changes, log_patterns, ..Details::default() });
        }
        let (changes, instances, (endpoints, are_endpoints_truncated), (clients, _), errors, log_patterns) =
            try_join!(
                Box::pin(changes),
                self.instances(&scope),
                self.slices(&scope, "endpoint"),
                self.slices(&scope, "auto_service_0"),
                self.rows_if(signal != Signal::Latency, scope.errors(signal)),
                self.log_patterns(&scope),
            )?;
        let domains =
            if service == INTERNET { self.slices(&scope, "request_domain").await?.0 } else { vec![] };
        let details = Details {
            domains,
            changes,
            instances,
            endpoints,
            are_endpoints_truncated,
            clients,
            errors,
            log_patterns,
            ..Details::default()
        };
        if !node.is_waiting() {
            return Ok(details);
        }
        let side = node.sides.available(Side::Server, window);
        let (statements, stacks, packets, hosts) = try_join!(
            self.statements(Scope { side, ..scope }),
            self.source.select(scope.stacks()),
            self.packets(&scope),
            self.hosts(&scope, &details.instances),
        )?;
        Ok(Details { statements, stacks, packets, hosts, ..details })
    }

    /// The most frequent during the incident first.
    async fn log_patterns(&self, scope: &Scope<'_>) -> Result<Vec<LogPattern>, S::Error> {
        let shapes: Vec<LogPattern> = self.source.select(scope.log_shapes()).await?;
        let mined = patterns::mine(shapes.iter().map(|shape| (shape.pattern.as_str(), shape)));
        let mut all = Vec::from_iter(mined.into_iter().map(|(pattern, shapes)| LogPattern {
            pattern,
            before: shapes.iter().map(|shape| shape.before).sum(),
            during: shapes.iter().map(|shape| shape.during).sum(),
            example: shapes[0].example.clone(),
        }));
        all.sort_by(|left, right| right.during.total_cmp(&left.during));
        Ok(all)
    }

    /// The latest statements that can reveal a lock, ordered by their start.
    async fn statements(&self, scope: Scope<'_>) -> Result<Vec<Statement>, S::Error> {
        let is_boundary = format!("^({})( |$)", TRANSACTION_VERBS.join("|"));
        let is_slow = || field("response_duration").compare(Operator::GreaterEqual, WAIT_MICROS_MIN);
        let is_notable =
            Predicate::Any(vec![is_slow(), field("endpoint").compare(Operator::Match, is_boundary)]);
        let protocols = [L7Protocol::MySql, L7Protocol::PostgreSql, L7Protocol::SqlServer];
        let mut all: Vec<Statement> = self.source.select(scope.statements(&protocols, is_notable)).await?;
        if all.iter().any(|it| it.endpoint == "COMMIT" || it.endpoint == "ROLLBACK") {
            // These have their own limit, because they would crowd out the others.
            let is_write = field("request_resource").compare(Operator::Match, WRITE_PATTERN);
            let writes = scope.statements(&[L7Protocol::MySql], is_write).filter(is_slow().negated());
            all.extend(self.source.select::<Statement>(writes).await?);
        }
        all.sort_by_key(|it| it.start);
        Ok(all)
    }

    /// The changes of a service from about `from` on.
    pub(crate) async fn changes(&self, service: &str, from: u32) -> Result<Vec<Change>, S::Error> {
        // A deployment at the start is only recognized with the version before it.
        let range = self.since(from.saturating_sub(120));
        let width = (self.end.saturating_sub(from) / VERSION_BUCKETS).max(BUCKET_SECONDS);
        let served =
            |table| Selection::new(table).range(range).filter(field("auto_service_1").equals(service));
        let versions = |selection: Selection, tag: &str| {
            let selection = selection
                .group_by([field(tag)])
                .step(step(width))
                .select([Aggregate::Min("time".into()), sum("request")]);
            self.all::<Sighting>("versions", selection.stored_tags().limit(SIGHTINGS_MAX))
        };
        let metrics = if width >= 60 { "application_map.1m" } else { "application_map.1s" };
        let observed = || served(metrics).filter(observed_by_agents());
        let is_span = field("observation_point").equals(ObservationPoint::ServerApp as u8);
        let (processes, images, reported) = try_join!(
            self.source
                .select::<(String,)>(observed().group_by([field("process_1")]).stored_tags().limit(100)),
            versions(observed(), "container.image_1"),
            versions(served("l7_flow_log").filter(is_span), "attribute.service.version"),
        )?;
        // As a filter, this would read the attributes of every container that ever existed.
        let sightings = [images, reported].map(|mut all| {
            all.retain(|sighting| !sighting.version.is_empty());
            all
        });
        let is_kind = |kind: &str| field("event_type").equals(kind);
        // A unit or container also runs helpers. Its server is the program that requests go to.
        let servers = || processes.iter().map(|(name,)| name.as_str()).filter(|name| !name.is_empty());
        let has_lived = field("duration").compare(Operator::GreaterEqual, LIFETIME_MICROS_MIN);
        let has_failed =
            Predicate::Any(["exit_code", "signal"].map(|it| Predicate::Exists(field(it))).into());
        let of_interest = if servers().next().is_some() {
            let has_ended =
                Predicate::All(vec![is_kind("exit"), Predicate::Any(vec![has_lived, has_failed])]);
            let kinds = Predicate::Any(vec![is_kind("exec"), is_kind("signal"), has_ended]);
            Predicate::All(vec![field("process").is_in(servers()), kinds])
        } else {
            Predicate::Any(vec![is_kind("signal"), Predicate::All(vec![is_kind("exit"), has_lived])])
        };
        let columns =
            ["time", "event_type", "host_id", "pid", "signal_name", "sender_kname", "exit_code", "duration"];
        let events = Selection::new("process_event")
            .range(range)
            .filter(field("auto_service").equals(service))
            .filter(Predicate::Any(vec![is_kind("oom"), of_interest]))
            .select(columns.map(field))
            .order_by_descending(field("end_time"))
            .limit(EVENTS_MAX);
        let mut events: Vec<Event> = self.all("process events", events).await?;
        events.reverse();
        Ok(changes::changes(&events, &sightings))
    }

    async fn rows_if<R: DeserializeOwned + Send>(
        &self,
        is_needed: bool,
        selection: Selection,
    ) -> Result<Vec<R>, S::Error> {
        if is_needed { self.source.select(selection).await } else { Ok(vec![]) }
    }

    /// The requests by the values of a tag, and whether the rarest were left out.
    async fn slices(&self, scope: &Scope<'_>, tag: &str) -> Result<(Vec<Slice>, bool), S::Error> {
        let rows: Vec<Keyed<(u8, String)>> =
            self.source.select(scope.requests().group_by([field(tag)])).await?;
        let is_truncated = rows.len() as u64 >= SLICES_MAX;
        let mut slices: BTreeMap<String, Comparison> = BTreeMap::new();
        for Keyed(counts, (is_during, name)) in rows {
            let slice = slices.entry(name).or_default();
            *(if is_during == 1 { &mut slice.during } else { &mut slice.before }) = counts;
        }
        Ok((slices.into_iter().map(|(name, counts)| Slice { name, counts }).collect(), is_truncated))
    }

    async fn instances(&self, scope: &Scope<'_>) -> Result<Vec<Instance>, S::Error> {
        type Row = (u8, String, String, String, u16, Option<u32>, Option<String>);
        let selection =
            (scope.requests().group_by(["auto_instance_1", "host_1", "ip_1", "server_port"].map(field)))
                .select([Aggregate::Min("pid_1".into()), Aggregate::Any(vec!["host_0".into()])]);
        let rows: Vec<Keyed<Row>> = self.source.select(selection).await?;
        let mut instances: BTreeMap<_, Instance> = BTreeMap::new();
        for Keyed(counts, (is_during, name, host, ip, port, pid, client_host)) in rows {
            let key = (name.clone(), host.clone(), ip.clone(), port);
            let it = instances.entry(key).or_insert_with(|| Instance {
                name,
                host,
                ip,
                port,
                ..Instance::default()
            });
            if is_during == 1 {
                (it.counts.during, it.pid) = (counts, pid.unwrap_or(0));
                it.client_host = client_host.unwrap_or_default();
            } else {
                it.counts.before = counts;
            }
        }
        Ok(instances.into_values().collect())
    }

    async fn packets(&self, scope: &Scope<'_>) -> Result<[Packets; 2], S::Error> {
        let selection = (scope.select("network_map.1s", "auto_service_1").filter(observed_by_agents()))
            .group_by([scope.is_during().into()])
            .select(["packet", "retrans", "retrans_syn", "retrans_synack"].map(sum))
            .select([Aggregate::Avg("rtt".into())]);
        let rows: Vec<(u8, f64, f64, f64, f64, Option<f64>)> = self.source.select(selection).await?;
        let mut both = [Packets::default(); 2];
        for (is_during, packets, all, syn, synack, handshake_micros) in rows {
            let retransmissions = (all - syn - synack).max(0.0);
            both[usize::from(is_during == 1)] = Packets { packets, retransmissions, handshake_micros };
        }
        Ok(both)
    }

    async fn hosts(&self, scope: &Scope<'_>, instances: &[Instance]) -> Result<Vec<Host>, S::Error> {
        const CPUS: &str = "system_cpu_logical_count";
        const LOAD: &str = "system_cpu_load_average_1m";
        const TIME: &str = "system_cpu_time_seconds_total";
        // Without an agent on the server, the latency is what its clients measure.
        let hosts = instances.iter().map(|it| if it.host.is_empty() { &it.client_host } else { &it.host });
        let names: BTreeSet<&String> = hosts.filter(|it| !it.is_empty()).collect();
        // Agents take a sample every 30 seconds.
        let selection = Selection::new("samples")
            .range(self.since(scope.window.during().start.saturating_sub(30)))
            .filter(field("metric").is_in([CPUS, LOAD, TIME]))
            .filter(field("label.cpu_mode").is_in(["", "idle"]))
            .filter(field("label.job").equals("metaflow-agent"))
            .filter(field("host").is_in(names.iter().copied().take(100)))
            .group_by([field("host"), field("metric")])
            .select(
                ["value", "time"]
                    .into_iter()
                    .flat_map(|it| [Aggregate::Min(it.into()), Aggregate::Max(it.into())]),
            );
        let rows: Vec<(String, String, f64, f64, f64, f64)> =
            self.rows_if(!names.is_empty(), selection).await?;
        let mut hosts: BTreeMap<String, Host> = BTreeMap::new();
        for (name, metric, lowest, highest, first, last) in rows {
            let host = hosts.entry(name.clone()).or_insert_with(|| Host { name, ..Host::default() });
            match metric.as_str() {
                CPUS => host.cpus = highest,
                LOAD => host.load = highest,
                _ => host.idle_cpus = (last > first).then(|| ratio(highest - lowest, last - first)),
            }
        }
        Ok(hosts.into_values().collect())
    }
}

/// One service during an incident and its baseline. Naming unresolved peers would triple the cost of each
/// selection, so they stay addresses.
#[derive(Clone, Copy)]
struct Scope<'a> {
    service: &'a str,
    window: &'a Window,
    side: Side,
}

impl Scope<'_> {
    fn is_during(&self) -> Predicate {
        field("time").compare(Operator::GreaterEqual, self.window.during().start)
    }

    fn narrow(&self, selection: Selection) -> Selection {
        let baseline = self.window.baseline.iter().map(|range| {
            let (start, end) = (field("time"), field("time"));
            Predicate::All(vec![
                start.compare(Operator::GreaterEqual, range.start),
                end.compare(Operator::Less, range.end),
            ])
        });
        (selection.range(super::between(self.window.start(), self.window.end)).stored_tags())
            .filter(Predicate::Any(baseline.chain([self.is_during()]).collect()))
    }

    fn select(&self, table: &str, tag: &str) -> Selection {
        self.narrow(Selection::new(table)).filter(field(tag).equals(self.service))
    }

    /// An aggregate for the baseline and for the incident.
    fn both(&self, aggregate: &Aggregate) -> [Expr; 2] {
        [self.is_during().negated(), self.is_during()].map(|period| aggregate.clone().filter(period))
    }

    fn requests(&self) -> Selection {
        self.narrow(requests("application_map.1s", TimeRange::default()))
            .filter(field("auto_service_1").equals(self.service))
            .filter(observed_by(self.side))
            .group_by([self.is_during().into()])
            .order_by_descending(sum("request"))
            .limit(SLICES_MAX)
    }

    /// One observation of each request in the request log.
    fn logged(&self, from: u32) -> Selection {
        Selection::new("l7_flow_log")
            .range(super::between(from, self.window.end))
            .filter(field("auto_service_1").equals(self.service))
            .filter(observed_by(self.side))
            .filter(field("duplicate").equals(0))
            .stored_tags()
    }

    fn errors(&self, signal: Signal) -> Selection {
        let status = if signal == Signal::ClientErrors {
            ResponseStatus::ClientError
        } else {
            ResponseStatus::ServerError
        };
        self.logged(self.window.during().start)
            .filter(field("response_status").equals(status as u8))
            // Probes are usually not in the metrics, so their errors do not explain the symptom.
            .filter(field("request_class").equals(RequestClass::Regular as u8))
            .group_by([field("response_code"), field("response_exception")])
            .select([sum("error")])
            .order_by_descending(sum("error"))
            .order_by(field("response_exception"))
            .limit(100)
    }

    /// The latest first.
    fn statements(&self, protocols: &[L7Protocol], predicate: Predicate) -> Selection {
        let columns = ["start_time", "end_time", "agent_id", "flow_id", "auto_service_0", "endpoint"];
        self.logged(self.window.since.saturating_sub(60))
            .filter(field("l7_protocol").is_in(protocols.iter().map(|protocol| *protocol as u8)))
            .filter(predicate)
            .select(columns.map(field))
            .order_by_descending(field("start_time"))
            .limit(STATEMENTS_MAX)
    }

    fn stacks(&self) -> Selection {
        self.select("in_process", "auto_service")
            .filter(field("profile_event_type").equals("on-cpu"))
            .group_by([field("app_service"), field("profile_location_str")])
            .select(self.both(&sum("profile_value")))
            .order_by_descending(sum("profile_value"))
            .limit(STACKS_MAX)
    }

    /// Warnings and errors, the most frequent during the incident first.
    fn log_shapes(&self) -> Selection {
        let is_own = ["auto_service", "app_service"].map(|tag| field(tag).equals(self.service));
        let [before, during] = self.both(&Aggregate::Count);
        self.narrow(Selection::new("logs"))
            .filter(Predicate::Any(is_own.into()))
            .filter(field("level").compare(Operator::GreaterEqual, LogLevel::Warn as u8))
            .group_by([patterns::shape()])
            .select([before, during.clone(), Aggregate::Any(vec!["body".into()]).into()])
            .order_by_descending(during)
            .order_by(patterns::shape())
            .limit(LOG_SHAPES_MAX)
    }
}
