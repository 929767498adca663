//! Incidents, deployments, the history of alerts and the detector's status, as entries of the replicated
//! history.
//!
//! Any node reads them from its own disk. All methods block.

use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, ensure};
use metaflow_actors::metadata::placement::string_hash;
use metaflow_actors::metadata::records::history::{ENTRY_BYTES_MAX, Entry, Kind};
use metaflow_actors::metadata::records::{self, Records};
use metaflow_api::diagnosis::ServiceHealth;
use metaflow_api::incidents::{AlertEvent, Deployment, Period};
use metaflow_diagnosis::Context;
use metaflow_diagnosis::erasure::Erased;
use metaflow_diagnosis::incident::{Acceptance, REOPEN_SECONDS, Record};
use metaflow_diagnosis::objectives::{Book, Burning};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::cluster::fleet::Fleet;

/// A round looks back further than this, so a shorter pause between two of them hides nothing that lasted.
const PAUSE_SECONDS_MAX: u32 = 180;
/// The periods between outages that are remembered.
const CHECKED_MAX: usize = 1_000;
/// Long enough for the accepted figures to be all of a service's past.
const ACCEPTANCE_SECONDS: u32 = 86_400;
const STATUS_NAME: &str = "status";

#[derive(Clone)]
pub(crate) struct History(Records);

/// What the detector has done, on whichever node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    /// The periods in which it ran, the oldest first.
    checked: Vec<Period>,
    /// These are from the latest round that succeeded.
    pub(crate) burning: Vec<Burning>,
    pub(crate) silent: Vec<ServiceHealth>,
    pub(crate) notes: Vec<String>,
    /// Whether that round may have lacked rows.
    pub(crate) is_partial: bool,
    /// The rows that had arrived late by this time have been examined.
    pub(crate) late_rows_until: u32,
    /// Why the latest round failed.
    pub(crate) error: String,
}

impl Status {
    pub(crate) fn checked_until(&self) -> Option<u32> {
        self.checked.last().map(|period| period.to)
    }

    pub(crate) fn is_current(&self, now: u32) -> bool {
        self.checked_until().is_some_and(|until| now <= until + PAUSE_SECONDS_MAX)
    }

    pub(crate) fn record_round(&mut self, now: u32) {
        match self.checked.last_mut().filter(|last| now <= last.to + PAUSE_SECONDS_MAX) {
            Some(last) => last.to = now.max(last.to),
            None => self.checked.push(Period { from: now.saturating_sub(PAUSE_SECONDS_MAX), to: now }),
        }
        self.checked.drain(..self.checked.len().saturating_sub(CHECKED_MAX));
    }

    /// The parts of a range that no round has covered.
    pub(crate) fn unchecked(&self, time: &RangeInclusive<u32>, now: u32) -> Vec<Period> {
        let (mut gaps, mut from) = (vec![], *time.start());
        for period in &self.checked {
            gaps.push(Period { from, to: period.from.min(*time.end()) });
            from = from.max(period.to);
        }
        gaps.extend((!self.is_current(now)).then(|| Period { from, to: now.min(*time.end()) }));
        gaps.retain(|gap| gap.from < gap.to);
        gaps
    }
}

impl History {
    pub(crate) fn of(fleet: &Fleet) -> Self {
        Self(fleet.dictionary.records().clone())
    }

    /// Runs `work` on a blocking thread.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce(&Self) -> Result<T> + Send + 'static,
    ) -> Result<T, String> {
        let result = tokio::task::spawn_blocking(move || work(&self)).await;
        result.map_err(|error| error.to_string())?.map_err(|error| format!("{error:#}"))
    }

    pub(crate) fn objectives(&self) -> Book {
        Book::new(&self.0.settings().borrow())
    }

    /// What a diagnosis of this time depends on.
    pub(crate) fn context(&self, time: u32) -> Result<Context> {
        let incidents = self.live(time)?.into_iter().map(|record| record.at(time)).collect();
        let acceptances = self.read(Kind::Acceptance, &(time..=time)).collect::<Result<_>>()?;
        Ok(Context { objectives: self.objectives(), incidents, acceptances })
    }

    /// The incidents that are open at a time, or may still be opened again.
    pub(crate) fn live(&self, time: u32) -> Result<Vec<Record>> {
        let mut all: Vec<Record> =
            self.incidents(&(time.saturating_sub(REOPEN_SECONDS)..=time)).collect::<Result<_>>()?;
        all.retain(|record| record.is_live(time));
        Ok(all)
    }

    /// Those that may overlap a range. Open ones come first, and then those that ended last.
    pub(crate) fn incidents(
        &self,
        time: &RangeInclusive<u32>,
    ) -> impl Iterator<Item = Result<Record>> + use<'_> {
        self.read(Kind::Incident, time)
    }

    pub(crate) fn incident(&self, id: &str) -> Result<Option<Record>> {
        self.entry(Kind::Incident, id)
    }

    pub(crate) fn status(&self) -> Result<Status> {
        Ok(self.entry(Kind::Detector, STATUS_NAME)?.unwrap_or_default())
    }

    /// The latest first.
    pub(crate) fn deployments(
        &self,
        time: &RangeInclusive<u32>,
    ) -> impl Iterator<Item = Result<Deployment>> + use<'_> {
        self.read(Kind::Deployment, time)
    }

    /// The events of each evaluation, the latest first.
    pub(crate) fn alerts(
        &self,
        time: &RangeInclusive<u32>,
    ) -> impl Iterator<Item = Result<Vec<AlertEvent>>> + use<'_> {
        self.read(Kind::Alerts, time)
    }

    /// A note if entries in a range may have been deleted to make room.
    pub(crate) fn horizon(&self, kind: Kind, time: &RangeInclusive<u32>) -> Option<String> {
        let horizon = self.0.history_horizon(kind).filter(|horizon| horizon > time.start())?;
        Some(format!(
            "the history is full, so entries before {} are gone",
            metaflow_alerts::timestamp(horizon)
        ))
    }

    /// This and the other writes return the records to send to other nodes.
    pub(crate) fn write_round(
        &self,
        incidents: &[Record],
        deployments: &[Deployment],
        status: &Status,
    ) -> Result<Vec<records::Record>> {
        // An incident is found by its last round, so that it can be opened again.
        let time =
            |it: &Record| it.incident.start..=it.incident.end.map_or(u32::MAX, |end| end.max(it.seen_at));
        let mut written =
            self.write(Kind::Incident, incidents.iter().map(|it| (it.incident.id.clone(), time(it), it)))?;
        let name = |it: &Deployment| format!("{}-{:x}", it.time, string_hash(0, &it.service));
        written.extend(
            self.write(Kind::Deployment, deployments.iter().map(|it| (name(it), it.time..=it.time, it)))?,
        );
        written.extend(self.write(Kind::Detector, [(STATUS_NAME.to_owned(), 0..=u32::MAX, status)])?);
        Ok(written)
    }

    pub(crate) fn write_acceptance(&self, acceptance: &Acceptance, now: u32) -> Result<Vec<records::Record>> {
        let time = now.saturating_sub(PAUSE_SECONDS_MAX)..=now.saturating_add(ACCEPTANCE_SECONDS);
        self.write(Kind::Acceptance, [(acceptance.incident.clone(), time, acceptance)])
    }

    /// Takes the ID of a rule and the events of one evaluation. A second owner's entry replaces the first's.
    pub(crate) fn write_alerts(
        &self,
        evaluations: &[(String, Vec<AlertEvent>)],
    ) -> Result<Vec<records::Record>> {
        let entries = evaluations.iter().filter_map(|(id, events)| {
            let time = events.first()?.time;
            Some((format!("{time}-{:x}", string_hash(0, id)), time..=time, events))
        });
        self.write(Kind::Alerts, entries)
    }

    /// Removes deleted tag values from all incidents and alerts.
    pub(crate) fn erase(&self, values: Vec<String>) -> Result<Vec<records::Record>> {
        let values = Vec::from_iter(values.into_iter().map(Erased::new));
        let mut written = self.edit(Kind::Incident, |record: &mut Record| {
            values.iter().for_each(|value| value.remove_from_incident(record));
        })?;
        written.extend(self.edit(Kind::Alerts, |alerts: &mut Vec<AlertEvent>| {
            for alert in alerts {
                values.iter().for_each(|value| value.remove_from_alert(alert));
            }
        })?);
        Ok(written)
    }

    fn edit<T: Clone + PartialEq + Serialize + DeserializeOwned>(
        &self,
        kind: Kind,
        edit: impl Fn(&mut T),
    ) -> Result<Vec<records::Record>> {
        let edited = |body: &[u8]| {
            let before: T = serde_json::from_slice(body).ok()?;
            let mut after = before.clone();
            edit(&mut after);
            serde_json::to_vec(&Some(after).filter(|after| *after != before)?).ok()
        };
        self.0.edit_history(kind, edited).context("failed to write the history")
    }

    /// Stores all entries that fit before it reports one that does not.
    fn write<'a, T: Serialize + 'a>(
        &self,
        kind: Kind,
        entries: impl IntoIterator<Item = (String, RangeInclusive<u32>, &'a T)>,
    ) -> Result<Vec<records::Record>> {
        let encode = |(name, time, value)| Ok(Entry { name, time, body: serde_json::to_vec(value)? });
        let all: Vec<Entry> = entries.into_iter().map(encode).collect::<Result<_>>()?;
        let (entries, large): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|it| it.body.len() <= ENTRY_BYTES_MAX);
        let written = self.0.write_history(kind, entries).context("failed to write the history")?;
        ensure!(large.is_empty(), "{} entries exceed the size limit of the history", large.len());
        Ok(written)
    }

    /// Skips entries that cannot be parsed; a newer release may have written them.
    fn read<T: DeserializeOwned>(
        &self,
        kind: Kind,
        time: &RangeInclusive<u32>,
    ) -> impl Iterator<Item = Result<T>> + use<'_, T> {
        let parse =
            |body: Result<Vec<u8>, _>| body.map(|body| serde_json::from_slice(&body).ok()).transpose();
        self.0
            .read_history(kind, time)
            .filter_map(parse)
            .map(|entry| entry.context("failed to read the history"))
    }

    fn entry<T: DeserializeOwned>(&self, kind: Kind, name: &str) -> Result<Option<T>> {
        let body = self.0.history_entry(kind, name).context("failed to read the history")?;
        Ok(body.and_then(|body| serde_json::from_slice(&body).ok()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outages_of_the_detector_are_unchecked_but_pauses_between_rounds_are_not() {
        let mut status = Status::default();
        let gaps = |status: &Status, time, now| {
            Vec::from_iter(status.unchecked(&time, now).iter().map(|it| (it.from, it.to)))
        };
        assert_eq!(gaps(&status, 0..=900, 800), [(0, 800)]);
        [1_000, 1_060, 1_200, 5_000, 5_015].into_iter().for_each(|now| status.record_round(now));
        assert_eq!(gaps(&status, 0..=5_030, 5_030), [(0, 820), (1_200, 4_820)]);
        assert_eq!(gaps(&status, 900..=2_000, 5_030), [(1_200, 2_000)]);
        assert_eq!(gaps(&status, 4_900..=9_000, 6_000), [(5_015, 6_000)]);
    }
}
