//! Reads the details of one service: its changes, and what the rules for causes compare.

use std::collections::BTreeMap;

use futures::try_join;
use metaflow_api::diagnosis::State;
use metaflow_query::patterns;
use metaflow_query::selection::{Aggregate, Expr, Operator, Predicate, Selection, TimeRange, field};
use metaflow_schema::enums::{L7Protocol, LogLevel, ObservationPoint, RequestClass, ResponseStatus};

use super::{
    Keyed, Reader, difference, is_primary, is_server_span, is_within, observed_by, observed_by_agents,
    requests, sum,
};
use crate::Source;
use crate::cause::{
    COMMAND_VERBS, Command, Consumer, Details, Host, Instance, LogPattern, Packets, Slice, Statement,
    TRANSACTION_VERBS, WAIT_MICROS_MIN, WRITE_PATTERN, is_out_of_connections,
};
use crate::graph::{Blame, Node};
use crate::health::Signal;
use crate::series::{Comparison, Side, Window};

/// How long before an incident changes are read, to know which ones are usual.
const CHANGES_SECONDS: u32 = 600;
/// The hosts whose resources are read.
const HOSTS_MAX: usize = 3;
/// The busiest values of a tag that are compared.
const SLICES_MAX: u64 = 2_000;
const STATEMENTS_MAX: u64 = 10_000;
const STACKS_MAX: u64 = 3_000;
/// The service of all public addresses.
const INTERNET: &str = metaflow_schema::enums::Kind::Internet.name();
const CONSUMERS_MAX: u64 = 5;
/// The endpoints with which a client takes messages from Redis, Kafka, AMQP, NATS or Pulsar.
const CONSUMING: &str = r"^(B[LRZ]\w*(POP|MOVE)\w*|XREAD\w*|Fetch|basic\.deliver|MSG|MESSAGE)( |$)";
const LOG_SHAPES_MAX: u64 = 500;

impl<S: Source> Reader<'_, S> {
    pub(crate) async fn details(&self, service: &str, node: &Node) -> Result<Details, S::Error> {
        let (window, signal) = (&node.symptom.window, node.symptom.signal);
        let changes = self.changes(service, window.since.saturating_sub(CHANGES_SECONDS), None);
        if matches!(signal, Signal::Exit | Signal::Silence) {
            return Ok(Details { changes: changes.await?, ..Details::default() });
        }
        let scope = Scope {
            service,
            window,
            side: node.symptom.side,
            is_from_spans: node.sides.is_from_spans && node.symptom.side == Side::Server,
        };
        let (changes, log_patterns) = try_join!(Box::pin(changes), self.log_patterns(&scope))?;
        let mut details = Details { changes, log_patterns, ..Details::default() };
        if node.symptom.state == State::Down && !node.is_waiting() {
            // There are no requests to compare.
            return Ok(details);
        }
        let d = &mut details;
        let endpoints;
        (d.instances, endpoints, (d.clients, _), d.errors, d.commands) = try_join!(
            self.instances(&scope),
            self.slices(&scope, "endpoint"),
            self.slices(&scope, "auto_service_0"),
            self.rows_if(signal != Signal::Latency, scope.errors(signal)),
            self.commands(&scope),
        )?;
        (d.endpoints, d.are_endpoints_truncated) = endpoints;
        if service == INTERNET {
            d.domains = self.slices(&scope, "request_domain").await?.0;
        }
        if d.errors.iter().any(|error| is_out_of_connections(&error.message)) {
            d.connections = self.connections(&scope).await?;
        }
        let hosts = worst_hosts(&d.instances);
        let samples = self.service_samples(service, &hosts, window).await;
        d.samples = self.optional("the metrics of a service", samples).unwrap_or_default();
        d.hosts = Host::from_samples(&d.samples, window);
        d.neighbors = self.neighbors(&hosts, window.baseline_span(), window.during()).await?;
        if node.is_waiting() {
            let side = node.sides.available(Side::Server, window);
            (d.statements, d.stacks, d.packets, d.files) = try_join!(
                self.statements(Scope { side, ..scope }),
                self.source.select(scope.stacks()),
                self.packets(&scope),
                self.source.select(scope.files()),
            )?;
            if node.blame == Blame::Certain {
                d.consumers = Box::pin(self.consumers(&scope)).await?;
            }
        }
        Ok(details)
    }

    /// The busiest consumers of the brokers on which the service waits, as for the result of a job.
    async fn consumers(&self, scope: &Scope<'_>) -> Result<Vec<Consumer>, S::Error> {
        use L7Protocol::{Amqp, Kafka, Nats, Pulsar, Redis};
        let busiest = |table: &str, from: u32, tags: &[&str]| {
            Selection::new(table)
                .range(super::between(from, scope.window.since))
                .group_by(tags.iter().copied().map(field))
                .order_by_descending(sum("request"))
                .stored_tags()
                .limit(CONSUMERS_MAX)
        };
        let brokers =
            busiest("application_map.1m", scope.window.since.saturating_sub(300), &["auto_service_1"])
                .filter(field("auto_service_0").equals(scope.service))
                .filter(field("l7_protocol").is_in([Redis, Kafka, Amqp, Nats, Pulsar].map(|it| it as u8)));
        let brokers: Vec<(String,)> = self.source.select(brokers).await?;
        let tags = ["auto_service_0", "auto_service_1"];
        let calls = busiest("application_map.1s", scope.window.since.saturating_sub(120), &tags)
            .filter(field("auto_service_1").is_in(brokers.iter().map(|(name,)| name)))
            .filter(field("endpoint").compare(Operator::Match, CONSUMING))
            .filter(observed_by_agents());
        let mut calls: Vec<(String, String)> = self.rows_if(!brokers.is_empty(), calls).await?;
        // One that only publishes is not held up by what becomes of its messages.
        let awaited = Vec::from_iter(calls.extract_if(.., |(name, _)| name == scope.service).map(|it| it.1));
        let mut consumers = vec![];
        for (name, broker) in calls.into_iter().filter(|(_, broker)| awaited.contains(broker)) {
            let changes = self.changes(&name, scope.window.since.saturating_sub(120), None).await?;
            consumers.push(Consumer { name, broker, changes });
        }
        Ok(consumers)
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
            severe: shapes.iter().map(|shape| shape.severe).sum(),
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

    /// The administrative commands around the onset, each with its first time in the minutes before.
    async fn commands(&self, scope: &Scope<'_>) -> Result<Vec<Command>, S::Error> {
        let since = scope.window.since;
        let is_in_client = field("observation_point").equals(ObservationPoint::ClientProcess as u8);
        let selection = Selection::new("l7_flow_log")
            .range(super::between(since.saturating_sub(CHANGES_SECONDS), (since + 60).min(self.end)))
            .filter(field("auto_service_1").equals(scope.service))
            .filter(
                field("endpoint").compare(Operator::Match, format!("^({})( |$)", COMMAND_VERBS.join("|"))),
            )
            .filter(field("response_status").equals(ResponseStatus::Normal as u8))
            .filter(observed_by_agents())
            .group_by([field("endpoint")])
            .select([Aggregate::Min("time".into())])
            .select([Aggregate::Any(vec!["request_resource".into()])])
            // A brief client that was not observed itself is named after whatever else has its address.
            .select([Aggregate::Any(vec!["auto_service_0".into()]).filter(is_in_client)])
            .stored_tags()
            .limit(100);
        self.source.select(selection).await
    }

    /// The connections that each client has opened and not closed since shortly before the onset.
    async fn connections(&self, scope: &Scope<'_>) -> Result<Vec<(String, f64)>, S::Error> {
        let opened = difference(sum("new_flow").into(), sum("closed_flow").into());
        let selection = Selection::new("network_map.1s")
            .range(super::between(
                scope.window.since.saturating_sub(120),
                (scope.window.since + 60).min(self.end),
            ))
            .filter(field("auto_service_1").equals(scope.service))
            .group_by([field("auto_service_0")])
            .select([opened.clone()])
            .order_by_descending(opened)
            .stored_tags()
            .limit(20);
        self.source.select(selection).await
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
}

/// The hosts with the most added time and errors. Without an agent on the server, those of its clients.
fn worst_hosts(instances: &[Instance]) -> Vec<&str> {
    let harm = |it: &Instance| {
        it.counts.added_micros() + 1e6 * (it.counts.added_failures() + it.counts.during.pending)
    };
    let mut ranked = Vec::from_iter(instances);
    ranked.sort_by(|a, b| harm(b).total_cmp(&harm(a)));
    let mut hosts: Vec<&str> = vec![];
    for host in ranked.into_iter().map(|it| if it.host.is_empty() { &it.client_host } else { &it.host }) {
        if !host.is_empty() && !hosts.contains(&host.as_str()) && hosts.len() < HOSTS_MAX {
            hosts.push(host);
        }
    }
    hosts
}

/// One service during an incident and its baseline. Naming unresolved peers would triple the cost of each
/// selection, so they stay addresses.
#[derive(Clone, Copy)]
struct Scope<'a> {
    service: &'a str,
    window: &'a Window,
    side: Side,
    is_from_spans: bool,
}

impl Scope<'_> {
    fn is_during(&self) -> Predicate {
        field("time").compare(Operator::GreaterEqual, self.window.during().start)
    }

    fn narrow(&self, selection: Selection) -> Selection {
        let baseline = self.window.baseline.iter().map(is_within);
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
        self.narrow(requests(TimeRange::default(), self.is_from_spans))
            .filter(field("auto_service_1").equals(self.service))
            .filter(observed_by(self.side))
            .group_by([self.is_during().into()])
            .order_by_descending(sum("request"))
            .limit(SLICES_MAX)
    }

    /// One observation of each request in the request log.
    fn logged(&self, from: u32) -> Selection {
        // The rows of spans are all marked as duplicates.
        let is_only_row = Predicate::All(vec![observed_by_agents().negated(), is_primary()]);
        let is_counted = Predicate::Any(vec![field("duplicate").equals(0), is_only_row]);
        Selection::new("l7_flow_log")
            .range(super::between(from, self.window.end))
            .filter(field("auto_service_1").equals(self.service))
            .filter(observed_by(self.side))
            .filter(if self.is_from_spans { is_server_span() } else { is_counted })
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

    /// The time in slow reads, writes and syncs, by directory.
    fn files(&self) -> Selection {
        self.select("file_event", "auto_service")
            .group_by([field("file_dir")])
            .select(self.both(&sum("duration")))
            .order_by_descending(sum("duration"))
            .limit(20)
    }

    /// Warnings, errors and records without a level, the most frequent during the incident first.
    fn log_shapes(&self) -> Selection {
        let is_own = ["auto_service", "app_service"].map(|tag| field(tag).equals(self.service));
        let levels = [LogLevel::Unknown, LogLevel::Warn, LogLevel::Error, LogLevel::Fatal];
        let is_severe = field("level").compare(Operator::GreaterEqual, LogLevel::Warn as u8);
        let [before, during] = self.both(&Aggregate::Count);
        self.narrow(Selection::new("logs"))
            .filter(Predicate::Any(is_own.into()))
            .filter(field("level").is_in(levels.map(|level| level as u8)))
            .group_by([patterns::shape()])
            .select([before, during.clone(), Aggregate::Any(vec!["body".into()]).into()])
            .select([Aggregate::Count.filter(is_severe)])
            .order_by_descending(during)
            .order_by(patterns::shape())
            .limit(LOG_SHAPES_MAX)
    }
}
