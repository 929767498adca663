//! How long each signal is kept, and how much disk space stays free.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, ensure};
use metaflow_schema::retention::{self, DAYS_MAX, Signal};
use serde::Deserialize;

use super::{GIB, Size};

const DAY_SECONDS: u64 = 86_400;

/// The `[retention]` section.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Section")]
pub struct Retention {
    pub days: retention::Retention,
    /// The signals without a setting, which keep the store's retention if that is longer than the default.
    pub unset: Vec<Signal>,
    /// Partitions are dropped early while ClickHouse's disk has less free space. 0 turns that off.
    pub keep_free: Size,
}

/// The section as written. The keys are the names of the signals.
#[derive(Deserialize)]
struct Section {
    keep_free: Option<Size>,
    #[serde(flatten)]
    signals: BTreeMap<String, humantime_serde::Serde<Duration>>,
}

impl Default for Retention {
    fn default() -> Self {
        Self { days: retention::Retention::default(), unset: Signal::ALL.into(), keep_free: Size(GIB) }
    }
}

impl TryFrom<Section> for Retention {
    type Error = anyhow::Error;

    fn try_from(Section { keep_free, signals }: Section) -> anyhow::Result<Self> {
        let mut days = retention::Retention::default();
        let unset: Vec<_> =
            Signal::ALL.into_iter().filter(|signal| !signals.contains_key(signal.name())).collect();
        for (name, duration) in signals {
            let signal = Signal::ALL.into_iter().find(|signal| signal.name() == name).with_context(|| {
                let names = Signal::ALL.map(Signal::name).join(", ");
                format!("unknown setting retention.{name}, expected keep_free or one of {names}")
            })?;
            let seconds = duration.as_secs();
            let whole = u32::try_from(seconds.div_ceil(DAY_SECONDS)).unwrap_or(u32::MAX);
            ensure!(
                seconds >= DAY_SECONDS && whole <= DAYS_MAX,
                "retention.{name} must be 1d to {DAYS_MAX}d"
            );
            days = days.with(signal, whole);
        }
        if unset.contains(&Signal::RawMinuteMetrics) {
            let raw = days.days(Signal::RawMinuteMetrics).min(days.days(Signal::MinuteMetrics));
            days = days.with(Signal::RawMinuteMetrics, raw.max(days.days(Signal::SecondMetrics)));
        }
        for [finer, coarser] in [
            [Signal::SecondMetrics, Signal::MinuteMetrics],
            [Signal::SecondMetrics, Signal::RawMinuteMetrics],
            [Signal::RawMinuteMetrics, Signal::MinuteMetrics],
            [Signal::MinuteMetrics, Signal::HourMetrics],
        ] {
            ensure!(
                days.days(finer) <= days.days(coarser),
                "retention.{} must not be shorter than retention.{}, because it serves older time ranges",
                coarser.name(),
                finer.name()
            );
        }
        Ok(Self { days, unset, keep_free: keep_free.unwrap_or_else(|| Self::default().keep_free) })
    }
}
