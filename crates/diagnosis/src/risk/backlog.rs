//! Finds consumers that fall behind: by the messages that a broker gets and delivers, or by a lag metric.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_api::diagnosis::{Cause, Evidence, EvidenceChart, EvidenceUnit, Finding, State};

use super::{Memo, Risk};
use crate::samples::Samples;
use crate::series::{quantile, ratio};
use crate::text::{amount, chart, clock, code, duration, link_for, plain, term};

/// The first words of the endpoints of NATS, AMQP and Pulsar.
pub(crate) const PUBLICATIONS: [&str; 3] = ["PUB", "basic.publish", "SEND"];
pub(crate) const DELIVERIES: [&str; 3] = ["MSG", "basic.deliver", "MESSAGE"];
/// Those of kafka_exporter, OpenTelemetry's Kafka receiver, Micrometer, RabbitMQ and NATS's exporter.
pub(crate) const LAG_METRICS: [&str; 6] = [
    "kafka_consumergroup_lag",
    "kafka_consumer_group_lag",
    "kafka_consumer_fetch_manager_records_lag_max",
    "kafka_consumer_records_lag_max",
    "rabbitmq_queue_messages_ready",
    "jetstream_consumer_num_pending",
];
pub(crate) const CONSUMER_LABELS: [&str; 3] = ["consumergroup", "group", "consumer_name"];
pub(crate) const TOPIC_LABELS: [&str; 3] = ["topic", "queue", "stream_name"];
/// A smaller backlog is a batch on its way.
const MESSAGES_MIN: f64 = 30.0;
const BEHIND_SECONDS_MIN: f64 = 45.0;

/// A topic, or all of a broker if its topics cannot be told apart.
#[derive(Debug, Clone, Default)]
pub(crate) struct Queue {
    pub(crate) broker: String,
    pub(crate) topic: String,
    /// The published and the delivered messages.
    pub(crate) minutes: BTreeMap<u32, [f64; 2]>,
    /// The endpoints of the latter.
    pub(crate) deliveries: BTreeSet<String>,
}

impl Queue {
    pub(crate) fn name(&self) -> String {
        let broker = plain(&self.broker);
        if self.topic.is_empty() { broker } else { format!("{} on {broker}", code(&self.topic)) }
    }

    pub(crate) fn is_current(&self, end: u32) -> bool {
        self.minutes.last_key_value().is_some_and(|(time, _)| time + 300 >= end)
    }

    /// The memo of its backlog, if deliveries have been too few for the last minutes, or are catching up.
    pub(crate) fn behind(&self, known: &[&Memo], end: u32) -> Option<Memo> {
        let minutes = Vec::from_iter(self.minutes.iter().map(|(time, counts)| (*time, *counts)));
        self.is_current(end).then_some(())?;
        let total =
            |part: &[(u32, [f64; 2])], at: usize| part.iter().map(|(_, counts)| counts[at]).sum::<f64>();
        if let Some(memo) = known.iter().find(|memo| memo.subject == self.name()) {
            let latest = &minutes[minutes.len().saturating_sub(2)..];
            let (expected, delivered) = (memo.usual * total(latest, 0), total(latest, 1));
            let is_even = (delivered - expected).abs() <= 0.15 * expected;
            return (!is_even && self.backlog(memo).last()?.1 >= MESSAGES_MIN).then(|| (*memo).clone());
        }
        // A message has one delivery for each subscriber.
        let ratios = minutes.iter().filter(|(_, it)| it[0] >= 10.0).map(|(_, it)| it[1] / it[0]);
        let best = quantile(ratios, 0.9);
        let start = minutes.iter().rposition(|(_, it)| it[1] >= 0.75 * best * it[0])? + 1;
        let (before, run) = minutes.split_at(start);
        let usual = ratio(total(before, 1), total(before, 0));
        let missing = total(run, 0) - ratio(total(run, 1), usual);
        let per_second = ratio(total(run, 0), 60.0 * run.len() as f64);
        // A consumer that runs now and then has been as far behind before.
        let was_steady = before.len() >= 2
            && 4 * before.iter().filter(|(_, it)| it[1] < usual * it[0] / 2.0).count() <= before.len();
        let is_large = missing >= MESSAGES_MIN.max(BEHIND_SECONDS_MIN * per_second);
        (run.len() >= 2 && usual >= 0.5 && was_steady && is_large).then(|| Memo {
            subject: self.name(),
            since: run[0].0,
            host: String::new(),
            usual,
        })
    }

    pub(crate) fn risk(&self, memo: Memo, consumer: Option<String>, end: u32) -> Risk {
        let backlog = self.backlog(&memo);
        let messages = backlog.last().map_or(0.0, |(_, messages)| *messages);
        let [published, delivered] =
            self.minutes.values().last().copied().unwrap_or_default().map(|it| it / 60.0);
        let wait = if published > 0.0 {
            format!(", or {} of traffic", duration(messages / published * 1e6))
        } else {
            String::new()
        };
        let text = format!(
            "{} gets {} messages/s and {} are consumed, so at least {messages:.0} are waiting{wait}",
            self.name(),
            amount(published),
            amount(delivered / memo.usual),
        );
        let range = memo.since.saturating_sub(600)..end;
        let link = link_for("requests", "", range, &[("filter", &term("server", &self.broker))]);
        let service = consumer.unwrap_or_else(|| self.broker.clone());
        risk(service, Evidence { text, link, chart: waiting(&backlog) }, memo)
    }

    /// The messages that have piled up by the end of each minute.
    fn backlog(&self, memo: &Memo) -> Vec<(u32, f64)> {
        let mut sum = 0.0;
        let add = |(time, [published, delivered]): (&u32, &[f64; 2])| {
            sum = if *time < memo.since {
                0.0
            } else {
                f64::max(sum + published - delivered / memo.usual, 0.0)
            };
            (time + 60, sum)
        };
        self.minutes.iter().map(add).collect()
    }
}

/// The consumers whose lag has grown for minutes, or has not come down since.
pub(crate) fn lagging(all: &[Samples], known: &[&Memo], end: u32) -> Vec<Risk> {
    let mut groups: BTreeMap<(&str, &str), Vec<&Samples>> = BTreeMap::new();
    for series in all {
        groups.entry(consumer_and_topic(series)).or_default().push(series);
    }
    let judge = |((consumer, topic), partitions): ((&str, &str), Vec<&Samples>)| {
        let points = crate::samples::summed(partitions.iter().map(|it| it.points.clone()));
        let (subject, (_, now)) = (lag_subject(partitions[0]), *points.last()?);
        let memo = match known.iter().find(|memo| memo.subject == subject) {
            Some(memo) => (*memo).clone(),
            None => growth(&points, end).map(|(since, usual)| Memo {
                subject,
                since,
                host: String::new(),
                usual,
            })?,
        };
        let text = format!("{now:.0} messages of {} are waiting, up from {:.0}", code(topic), memo.usual);
        let parameters = [("query", partitions[0].metric.as_str())];
        let link = link_for("explore", "", memo.since.saturating_sub(600)..end, &parameters);
        let evidence = Evidence { text, link, chart: waiting(&points) };
        (now >= 2.0 * memo.usual + MESSAGES_MIN).then(|| risk(consumer.to_owned(), evidence, memo))
    };
    groups.into_iter().filter_map(judge).collect()
}

pub(crate) fn lag_subject(series: &Samples) -> String {
    let (consumer, topic) = consumer_and_topic(series);
    format!("{} of {}", code(topic), plain(consumer))
}

fn consumer_and_topic(series: &Samples) -> (&str, &str) {
    let label = |names: [&str; 3]| names.into_iter().map(|it| series.label(it)).find(|it| !it.is_empty());
    (label(CONSUMER_LABELS).unwrap_or(&series.service), label(TOPIC_LABELS).unwrap_or(&series.metric))
}

/// Since when a lag has risen in every minute, to far above what it reached before, and that earlier level.
fn growth(points: &[(u32, f64)], end: u32) -> Option<(u32, f64)> {
    let minutes = BTreeMap::from_iter(points.iter().map(|(time, value)| (time / 60 * 60, *value)));
    let minutes = Vec::from_iter(minutes);
    let start = minutes.windows(2).rposition(|pair| pair[1].1 <= pair[0].1).map_or(0, |at| at + 1);
    let usual = quantile(minutes[..=start].iter().map(|(_, value)| *value), 0.9);
    let (last, now) = *minutes.last()?;
    (minutes.len() - start > 4 && last + 180 >= end && now >= 3.0 * usual + MESSAGES_MIN)
        .then(|| (minutes[start].0, usual))
}

fn waiting(points: &[(u32, f64)]) -> Option<EvidenceChart> {
    chart("Waiting messages", EvidenceUnit::Number, points)
}

fn risk(service: String, evidence: Evidence, memo: Memo) -> Risk {
    let finding = Finding {
        summary: format!(
            "{} has been behind since {}: {}.",
            plain(&service),
            clock(memo.since),
            evidence.text
        ),
        service,
        state: State::Behind,
        cause: Cause::Backlog,
        subject: memo.subject.clone(),
        since: memo.since,
        evidence: vec![evidence],
        ..Finding::default()
    };
    Risk { finding, memo }
}
