//! Reads what happened to services: process events and new versions.

use std::collections::BTreeMap;

use futures::try_join;
use metaflow_api::incidents::{Deployment, Period};
use metaflow_query::selection::{Aggregate, Operator, Predicate, Selection, field};

use super::{Reader, SERIES_ROWS_MAX, is_server_span, observed_by_agents, step, sum, within};
use crate::changes::{self, Change, Event, LIFETIME_MICROS_MIN, Sighting};
use crate::series::BUCKET_SECONDS;
use crate::{DeploymentHistory, Source};

const EVENTS_MAX: u64 = 5_000;
const PROGRAMS_MAX: u64 = 100;
/// The number of time buckets for versions, and of rows for them.
const VERSION_BUCKETS: u32 = 300;
const SIGHTINGS_MAX: u64 = 3_000;
/// From this range on, the markers of a chart come from the rollups and the detector's history.
const LONG_SECONDS: u32 = 3_600;
/// The detector has recorded the deployments that are older than this.
const UNRECORDED_SECONDS: u32 = 1_200;
/// With fewer spans in that time, it may have had too few, and those of a whole day are quick to read.
const BUSY_SPANS_MIN: f64 = 2_000.0;
/// The detector may miss a deployment after this long with fewer spans per minute.
const LULL_SECONDS: u32 = 120;
const LULL_SPANS_PER_MINUTE: f64 = 10.0;

impl<S: Source> Reader<'_, S> {
    /// The changes of a service from about `from` on. With a `history`, those of a long range cost far less,
    /// but may be dated to the minute.
    pub(crate) async fn changes(
        &self,
        service: &str,
        from: u32,
        history: Option<&DeploymentHistory>,
    ) -> Result<Vec<Change>, S::Error> {
        // A deployment at the start is only recognized with the version before it.
        let (start, seconds) = (from.saturating_sub(120), self.end.saturating_sub(from));
        let history = history.filter(|_| seconds >= LONG_SECONDS);
        let width = (seconds / VERSION_BUCKETS).max(BUCKET_SECONDS);
        let (requests, width) = if history.is_some() {
            (self.requests_to("application_map", service, start / 60 * 60), width.next_multiple_of(60))
        } else {
            let metrics = if width >= 60 { "application_map.1m" } else { "application_map.1s" };
            (self.requests_to(metrics, service, start), width)
        };
        let is_raw = history.is_none();
        let observed = if is_raw { requests.clone().filter(observed_by_agents()) } else { requests.clone() };
        let versions = async {
            let (programs, may_have_spans) = self.programs(requests, is_raw).await?;
            if !may_have_spans {
                return Ok((programs, (vec![], None)));
            }
            Ok((programs, self.reported_versions(service, (start, width), history).await?))
        };
        let ((programs, (reported, recorded)), images) =
            try_join!(versions, self.sightings(observed, "container.image_1", width))?;
        let first = images.iter().map(|it| it.first).min().unwrap_or(start);
        let is_missed =
            |gap: &Period| gap.from.max(first) < gap.to.min(self.end.saturating_sub(UNRECORDED_SECONDS));
        if recorded.is_some_and(|it| it.unchecked.iter().any(is_missed)) {
            self.note("no versions were recorded while the detector did not run".to_owned());
        }
        if recorded.is_some() && self.has_lull(service, start, &reported).await? {
            self.note("no versions were recorded while the service had few spans".to_owned());
        }
        // As a filter, this would read the attributes of every container that ever existed.
        let sightings = [images, reported].map(|mut all| {
            all.retain(|sighting| !sighting.version.is_empty());
            all
        });
        let events = self.events(service, start, &programs).await?;
        Ok(changes::changes(&events, &sightings, recorded.map_or(&[], |it| &it.deployments)))
    }

    /// The programs that some requests go to, and whether there may be server spans among those. Only raw
    /// rows tell the latter.
    async fn programs(&self, requests: Selection, is_raw: bool) -> Result<(Vec<String>, bool), S::Error> {
        let by_program = requests.group_by([field("process_1")]).stored_tags().limit(PROGRAMS_MAX);
        if !is_raw {
            let names = self.source.select::<(String,)>(by_program).await?;
            return Ok((names.into_iter().map(|(name,)| name).collect(), true));
        }
        let counts = [observed_by_agents(), is_server_span()].map(|it| Aggregate::Count.filter(it));
        let rows = self.source.select::<(String, f64, f64)>(by_program.select(counts)).await?;
        let may_have_spans = rows.len() as u64 >= PROGRAMS_MAX || rows.iter().any(|(.., spans)| *spans > 0.0);
        let names = rows.into_iter().filter(|(_, observed, _)| *observed > 0.0).map(|(name, ..)| name);
        Ok((names.collect(), may_have_spans))
    }

    /// The starts and ends of a service's `programs`, oldest first.
    async fn events(&self, service: &str, from: u32, programs: &[String]) -> Result<Vec<Event>, S::Error> {
        let is_kind = |kind: &str| field("event_type").equals(kind);
        // A unit or container also runs helpers. Its server is the program that requests go to.
        let servers = || programs.iter().map(String::as_str).filter(|name| !name.is_empty());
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
            .range(self.since(from))
            .filter(field("auto_service").equals(service))
            .filter(Predicate::Any(vec![is_kind("oom"), of_interest]))
            .select(columns.map(field))
            .order_by_descending(field("end_time"))
            .limit(EVENTS_MAX);
        let mut events: Vec<Event> = self.all("process events", events).await?;
        events.reverse();
        Ok(events)
    }

    /// Whether a service that reports its version had too few spans for the detector at some time. Only its
    /// `latest` spans were read, so earlier ones are estimated from its requests.
    async fn has_lull(&self, service: &str, from: u32, latest: &[Sighting]) -> Result<bool, S::Error> {
        let spans: f64 = latest.iter().filter(|it| !it.version.is_empty()).map(|it| it.requests).sum();
        if spans == 0.0 {
            return Ok(false);
        }
        let selection = Selection::new("application_map")
            .range(within(&(from / 60 * 60..self.closed())))
            .filter(field("auto_service_1").equals(service))
            .step(step(60))
            .select([sum("request")])
            .stored_tags()
            .limit(SERIES_ROWS_MAX);
        let minutes = BTreeMap::from_iter(self.all::<(u32, f64)>("requests", selection).await?);
        let recorded_until = self.end.saturating_sub(UNRECORDED_SECONDS);
        let requests_per_span = minutes.range(recorded_until..).map(|(_, it)| it).sum::<f64>() / spans;
        let busy = minutes.keys().filter(|at| minutes[at] >= LULL_SPANS_PER_MINUTE * requests_per_span);
        // Before its first request, a service had no version to change from.
        let starts = Vec::from_iter(minutes.keys().take(1).chain(busy).copied());
        Ok(starts.windows(2).any(|it| it[0] < recorded_until + 60 && it[1] - it[0] > LULL_SECONDS))
    }

    fn requests_to(&self, table: &str, service: &str, from: u32) -> Selection {
        Selection::new(table).range(self.since(from)).filter(field("auto_service_1").equals(service))
    }

    async fn sightings(&self, requests: Selection, tag: &str, width: u32) -> Result<Vec<Sighting>, S::Error> {
        let figures = [Aggregate::Min("time".into()), sum("request")];
        let selection = requests.group_by([field(tag)]).step(step(width)).select(figures);
        self.all("versions", selection.stored_tags().limit(SIGHTINGS_MAX)).await
    }

    /// The versions in a service's spans, and the history if it stands in for all but the latest of them.
    async fn reported_versions<'h>(
        &self,
        service: &str,
        (from, width): (u32, u32),
        history: Option<&'h DeploymentHistory>,
    ) -> Result<(Vec<Sighting>, Option<&'h DeploymentHistory>), S::Error> {
        let since = |from| {
            let spans = self.requests_to("l7_flow_log", service, from).filter(is_server_span());
            self.sightings(spans, "attribute.service.version", width)
        };
        if history.is_some() {
            let latest = since(self.end.saturating_sub(UNRECORDED_SECONDS)).await?;
            if latest.iter().map(|it| it.requests).sum::<f64>() >= BUSY_SPANS_MIN {
                return Ok((latest, history));
            }
        }
        Ok((since(from).await?, None))
    }

    /// The deployments of all services in the closed minutes from `from` on.
    pub(crate) async fn deployments(&self, from: u32, has_spans: bool) -> Result<Vec<Deployment>, S::Error> {
        type Row = (String, String, u32, f64);
        let versions = |table: &str, tags: [&str; 2]| {
            Selection::new(table)
                // A deployment is only recognized with the version before it.
                .range(within(&(from.saturating_sub(180)..self.closed())))
                .group_by(tags.map(field))
                .step(step(60))
                .select([sum("request")])
                .stored_tags()
                .limit(SERIES_ROWS_MAX)
        };
        let reported =
            versions("l7_flow_log", ["auto_service_1", "attribute.service.version"]).filter(is_server_span());
        let (images, reported) = try_join!(
            self.all::<Row>("versions", versions("application.1m", ["auto_service", "container.image"])),
            self.rows_if::<Row>(has_spans, reported)
        )?;
        let mut found = BTreeMap::new();
        for rows in [images, reported] {
            let mut sightings: BTreeMap<String, Vec<Sighting>> = BTreeMap::new();
            for (service, version, bucket, requests) in rows.into_iter().filter(|row| !row.1.is_empty()) {
                sightings.entry(service).or_default().push(Sighting {
                    version,
                    bucket,
                    first: bucket,
                    requests,
                });
            }
            for (service, all) in sightings {
                let new = changes::deployments(&all).into_iter().filter(|change| change.time >= from);
                found.extend(new.map(|Change { time, text, .. }| ((service.clone(), time), text)));
            }
        }
        Ok(found.into_iter().map(|((service, time), text)| Deployment { time, service, text }).collect())
    }
}
