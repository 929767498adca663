//! Finds the services that are unhealthy and the causes, and keeps track of incidents.
//!
//! ```text
//! survey ──▶ health ──▶ graph ──▶ cause ──▶ report ──┬─▶ incident
//!              ▲                              risk ──┘      │
//!              └──────────── frozen baselines ──────────────┘
//! ```
//!
//! `survey` picks suspects among all services, and `health` compares each with its own past and its
//! `objectives`. `graph` follows their symptoms to the deepest services that explain them, `cause` examines
//! those, and `report` words the findings. `risk` adds what requests do not show yet. The [`Detector`] runs
//! these steps, in the background and on request alike, and `incident` turns its rounds into records.
//! `replay` has them repeated for minutes whose rows arrived late.
//!
//! Each step is a function of what `read` has loaded through a [`Source`] and of the open incidents. The
//! crate has no clock, runtime or I/O.

mod cause;
mod changes;
mod detector;
pub mod erasure;
mod graph;
mod health;
pub mod incident;
pub mod objectives;
mod read;
pub mod replay;
mod report;
mod risk;
mod samples;
mod series;
mod survey;
#[cfg(test)]
mod tests;
mod text;

use std::ops::{Range, RangeInclusive};

use metaflow_api::diagnosis::{ChangesRequest, Finding, ServiceChanges};
use metaflow_api::incidents::{Deployment, Period};
use metaflow_query::Selection;
use serde::de::DeserializeOwned;

pub use detector::{Context, Detector, Round};
use read::Reader;
pub use series::Counts;

/// Versions are read from the request log, which is too large for longer ranges.
const CHANGES_SECONDS_MAX: u32 = 86_400;

/// Reads the store.
pub trait Source: Sync {
    type Error: Send + std::fmt::Display;

    /// All rows of a selection. `R` has one field per column.
    fn select<R: DeserializeOwned + Send>(
        &self,
        selection: Selection,
    ) -> impl Future<Output = Result<Vec<R>, Self::Error>> + Send;

    /// Passes on the counted figures of all services in a period of whole minutes, the oldest step first.
    fn services(
        &self,
        period: Range<u32>,
        step: u32,
        each: &mut (dyn FnMut(ServiceFigures<'_>) + Send),
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// The part of a service's counted figures in one step that one side has observed.
#[derive(Debug)]
pub struct ServiceFigures<'a> {
    pub service: &'a str,
    /// The start of the step.
    pub time: u32,
    pub is_server_side: bool,
    pub counts: Counts,
    /// Microseconds, each with its count.
    pub latencies: &'a [(u32, u32)],
}

/// What the detector has recorded of a service in a [`changes_range`].
#[derive(Debug, Default)]
pub struct DeploymentHistory {
    pub deployments: Vec<Deployment>,
    /// When it did not run.
    pub unchecked: Vec<Period>,
}

/// The Unix seconds that [`changes()`] covers.
pub fn changes_range(request: &ChangesRequest, now: u32) -> RangeInclusive<u32> {
    let to = request.to.unwrap_or(now).min(now);
    let from = request.from.unwrap_or_else(|| to.saturating_sub(3_600));
    from.clamp(to.saturating_sub(CHANGES_SECONDS_MAX), to)..=to
}

/// The deployments, restarts, signals and OOM kills of a service. `now` is the current Unix time.
pub async fn changes<S: Source>(
    source: &S,
    request: &ChangesRequest,
    history: &DeploymentHistory,
    now: u32,
) -> Result<ServiceChanges, S::Error> {
    let (from, to) = changes_range(request, now).into_inner();
    let reader = Reader::new(source, to);
    let all = reader.changes(&request.service, from, Some(history)).await?.into_iter();
    let changes = all.filter(|change| change.time >= from).filter_map(changes::Change::marker).collect();
    let truncated = request.from.is_some_and(|it| it < from) || !reader.notes().is_empty();
    Ok(ServiceChanges { changes, truncated, partial: None })
}

/// Converts the times in a finding's sentences from UTC to an IANA time zone.
pub fn localize(finding: &mut Finding, zone: &str) {
    let texts = finding.evidence.iter_mut().map(|it| &mut it.text).chain([&mut finding.summary]);
    texts.for_each(|text| text::localize(text, finding.since, zone));
}
