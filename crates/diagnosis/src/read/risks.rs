//! Reads what goes wrong before any request does: resources that run out, and queues that grow.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use metaflow_query::selection::{
    Aggregate, Arithmetic, Expr, ExprKind, Literal, Name, Operator, Predicate, Selection, field,
};
use metaflow_schema::enums::L7Protocol;

use super::{Reader, SERIES_ROWS_MAX, difference, exceeds, step, sum, within};
use crate::Source;
use crate::risk::backlog::{CONSUMER_LABELS, DELIVERIES, LAG_METRICS, PUBLICATIONS, Queue, TOPIC_LABELS};
use crate::risk::capacity::{FORECAST_SECONDS, Resources, USED_SHARE_MIN};
use crate::samples::{self, HOST_RESOURCES, LIMITS, Limit, OWNER_LABELS, Samples};

/// The fullest or fastest growing that get a forecast, of each kind.
pub(crate) const CANDIDATES_MAX: u64 = 30;
/// How far back queues are read.
const QUEUE_SECONDS: u32 = 1_800;

impl<S: Source> Reader<'_, S> {
    /// The hosts and owners of the limits that are being approached.
    async fn growing_processes(&self, latest: &Range<u32>) -> Result<Vec<Vec<String>>, S::Error> {
        let of = |aggregate, metric: &str| value(aggregate, field("metric").equals(metric));
        let is_filling = |limit: &Limit| {
            let [peak, most] = [limit.used, limit.limit].map(|metric| of(Aggregate::Max, metric));
            Predicate::All(vec![
                most.clone().compare(Operator::Greater, 0),
                exceeds(peak.clone(), USED_SHARE_MIN, most, 0.0),
                exceeds(peak, 1.01, of(Aggregate::Min, limit.used), 0.0),
            ])
        };
        let any = candidates(latest, &OWNER_LABELS, limit_metrics())
            .having(Predicate::Any(limits().map(is_filling).collect()));
        let mut found = self.source.select(any).await?;
        // In a large fleet, many more than the limit merely fluctuate.
        if found.len() as u64 >= CANDIDATES_MAX {
            found.clear();
            for limit in limits() {
                let peak = || of(Aggregate::Max, limit.used);
                let growth = difference(peak(), of(Aggregate::Min, limit.used));
                let left = difference(of(Aggregate::Max, limit.limit), peak());
                let urgent = candidates(latest, &OWNER_LABELS, vec![limit.used, limit.limit])
                    .having(is_filling(limit))
                    .order_by_descending(urgency(growth, left));
                found.extend(self.source.select(urgent).await?);
            }
        }
        Ok(found)
    }

    /// The resources that are growing toward a limit, and all those of the hosts that are `watched`.
    pub(crate) async fn resources(&self, watched: &BTreeSet<String>) -> Result<Resources, S::Error> {
        let latest = self.end.saturating_sub(300)..self.end;
        let free = |aggregate| {
            let state = field("label.system_filesystem_state").equals("free");
            value(aggregate, Predicate::Any(vec![state, field("metric").equals(samples::HOST_MEMORY_FREE)]))
        };
        let growth = difference(free(Aggregate::Max), free(Aggregate::Min));
        let disks = candidates(&latest, &["system_filesystem_mountpoint"], HOST_RESOURCES.to_vec())
            .group_by([field("metric")])
            .having(exceeds(free(Aggregate::Max), 1.015, free(Aggregate::Min), 1.0))
            .order_by_descending(urgency(growth, free(Aggregate::Min)));
        let (processes, disks): (_, Vec<Vec<String>>) =
            futures::try_join!(self.growing_processes(&latest), self.source.select(disks))?;
        let hosts = processes.iter().chain(&disks).filter_map(|keys| keys.first()).chain(watched);
        let hosts = Vec::from_iter(BTreeSet::from_iter(hosts.map(String::as_str)));
        if hosts.is_empty() {
            return Ok(Resources::default());
        }
        let is_watched = field("host").is_in(watched);
        let candidates = processes.iter().map(|keys| {
            let labels = OWNER_LABELS.iter().map(|name| format!("label.{name}"));
            let tags = ["host".to_owned()].into_iter().chain(labels);
            Predicate::All(tags.zip(keys).map(|(tag, value)| field(tag).equals(value)).collect())
        });
        let candidates =
            Predicate::Any(candidates.chain((!watched.is_empty()).then_some(is_watched)).collect());
        let wanted = Predicate::All(vec![
            field("label.job").equals(samples::AGENT_JOB),
            field("host").is_in(hosts.iter().copied()),
            Predicate::Any(vec![
                field("metric").is_in(HOST_RESOURCES),
                Predicate::All(vec![field("metric").is_in(limit_metrics()), candidates]),
            ]),
        ]);
        let period = self.end.saturating_sub(FORECAST_SECONDS + 60)..self.end.saturating_add(1);
        let samples = self.samples(wanted, &[period]).await?;
        Ok(Resources { samples, neighbors: self.neighbors(&hosts, None, latest).await? })
    }

    /// The messages per minute of brokers whose protocols have one request for each.
    pub(crate) async fn queues(&self) -> Result<Vec<Queue>, S::Error> {
        let protocols = [L7Protocol::Nats, L7Protocol::Amqp, L7Protocol::Pulsar];
        let selection = Selection::new("application.1m")
            .range(within(&(self.closed().saturating_sub(QUEUE_SECONDS)..self.closed())))
            .filter(field("l7_protocol").is_in(protocols.map(|protocol| protocol as u8)))
            .group_by(["auto_service", "endpoint"].map(field))
            .step(step(60))
            .select([sum("request")])
            .stored_tags()
            .limit(SERIES_ROWS_MAX);
        let mut queues: BTreeMap<(String, String), Queue> = BTreeMap::new();
        for (broker, endpoint, time, count) in
            self.all::<(String, String, u32, f64)>("queues", selection).await?
        {
            let (verb, topic) = endpoint.split_once(' ').unwrap_or((&endpoint, ""));
            let is_delivery = DELIVERIES.contains(&verb);
            if !is_delivery && !PUBLICATIONS.contains(&verb) || topic.starts_with(['$', '_']) {
                continue;
            }
            // AMQP publishes to exchanges and delivers from queues, so only a broker's totals are comparable.
            let topic = if verb.starts_with("basic.") { "" } else { topic }.to_owned();
            let new = || Queue { broker: broker.clone(), topic: topic.clone(), ..Queue::default() };
            let queue = queues.entry((broker.clone(), topic.clone())).or_insert_with(new);
            queue.minutes.entry(time).or_default()[usize::from(is_delivery)] += count;
            queue.deliveries.extend(is_delivery.then(|| endpoint.clone()));
        }
        Ok(queues.into_values().collect())
    }

    /// The client that has got most of a queue's messages lately.
    pub(crate) async fn consumer(&self, queue: &Queue) -> Result<Option<String>, S::Error> {
        let selection = Selection::new("application_map.1m")
            .range(within(&(self.closed().saturating_sub(QUEUE_SECONDS)..self.closed())))
            .filter(field("auto_service_1").equals(&queue.broker))
            .filter(field("endpoint").is_in(&queue.deliveries))
            .group_by([field("auto_service_0")])
            .order_by_descending(sum("request"))
            .limit(1);
        let mut rows: Vec<(String,)> = self.rows_if(!queue.deliveries.is_empty(), selection).await?;
        Ok(rows.pop().map(|(name,)| name).filter(|name| !name.is_empty()))
    }

    /// The series of exporters and SDKs that say how far a consumer is behind, if they are large.
    pub(crate) async fn lags(&self) -> Result<Vec<Samples>, S::Error> {
        let selection = self
            .latest_lags()
            .group_by([field("series_id")])
            .having(Expr::from(Aggregate::Max("value".into())).compare(Operator::GreaterEqual, 30))
            .order_by_descending(Aggregate::Max("value".into()))
            .limit(10 * CANDIDATES_MAX);
        let ids: Vec<(u64,)> = self.source.select(selection).await?;
        if ids.is_empty() {
            return Ok(vec![]);
        }
        let wanted =
            [field("metric").is_in(LAG_METRICS), field("series_id").is_in(ids.iter().map(|(id,)| *id))];
        let period = self.end.saturating_sub(QUEUE_SECONDS)..self.end.saturating_add(1);
        self.samples(Predicate::All(wanted.into()), &[period]).await
    }

    /// The consumers and topics whose lag is reported, however small. They have no points.
    pub(crate) async fn reported_lags(&self, is_needed: bool) -> Result<Vec<Samples>, S::Error> {
        let labels = || CONSUMER_LABELS.into_iter().chain(TOPIC_LABELS);
        let selection = self
            .latest_lags()
            .group_by(["metric", "auto_service"].map(field))
            .group_by(labels().map(|name| field(format!("label.{name}"))))
            .limit(SERIES_ROWS_MAX);
        let rows: Vec<[String; 8]> = self.rows_if(is_needed, selection).await?;
        let convert = |[metric, service, values @ ..]: [String; 8]| {
            let labels = labels().map(str::to_owned).zip(values).collect();
            Samples { metric, service, labels, ..Samples::default() }
        };
        Ok(rows.into_iter().map(convert).collect())
    }

    fn latest_lags(&self) -> Selection {
        let range = self.since(self.end.saturating_sub(120));
        Selection::new("samples").range(range).filter(field("metric").is_in(LAG_METRICS))
    }
}

fn limits() -> impl Iterator<Item = &'static Limit> {
    LIMITS.iter().filter(|limit| limit.is_from_agent)
}

fn limit_metrics() -> Vec<&'static str> {
    limits().flat_map(|it| [it.used, it.limit]).collect()
}

fn value(aggregate: fn(Name) -> Aggregate, of: Predicate) -> Expr {
    aggregate("value".into()).filter(of)
}

/// Groups the agents' samples of these metrics by their host and these labels.
fn candidates(period: &Range<u32>, labels: &[&str], metrics: Vec<&str>) -> Selection {
    Selection::new("samples")
        .range(within(period))
        .filter(field("metric").is_in(metrics))
        .filter(field("label.job").equals(samples::AGENT_JOB))
        .group_by([field("host")].into_iter().chain(labels.iter().map(|it| field(format!("label.{it}")))))
        .limit(CANDIDATES_MAX)
}

/// The share of what is left that the latest growth would take. Something that is used up comes first.
fn urgency(growth: Expr, left: Expr) -> Expr {
    let left = difference(left, Literal::Float(-1.0).into());
    ExprKind::Arithmetic(Box::new(growth), Arithmetic::Divide, Box::new(left)).into()
}
