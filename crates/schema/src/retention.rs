//! How long each signal is kept. Operators set that by signal; a table's `ttl_days` is its default.

use crate::tables::{
    APPLICATION_MAP_1M, APPLICATION_MAP_1S, DEVICE, IN_PROCESS, L4_FLOW_LOG, L7_FLOW_LOG, LOGS,
    PROCESS_EVENT, SAMPLES, Table,
    rollup::{APPLICATION_1H, APPLICATION_1M, DEPARTURES, MANIFEST},
};

/// Ten years, which keeps expiry times far from the end of ClickHouse's `DateTime`.
pub const DAYS_MAX: u32 = 3_650;
/// Even on a full disk, a partition is kept for this long after its end, so that there is always recent data.
pub const KEPT_SECONDS: u32 = 3_600;

/// A group of tables with one retention setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// The request log and application spans, which expire together because traces consist of both.
    Requests,
    Flows,
    SecondMetrics,
    /// The agents' per-minute rows. With varied traffic, they are nearly as many as the per-second ones.
    RawMinuteMetrics,
    /// The rollups of minutes, and the metrics of spans.
    MinuteMetrics,
    HourMetrics,
    Profiles,
    Events,
    Devices,
    /// Third-party metrics, with their series, exemplars and summaries.
    Samples,
    Logs,
}

impl Signal {
    pub const ALL: [Self; 11] = [
        Self::Requests,
        Self::Flows,
        Self::SecondMetrics,
        Self::RawMinuteMetrics,
        Self::MinuteMetrics,
        Self::HourMetrics,
        Self::Profiles,
        Self::Events,
        Self::Devices,
        Self::Samples,
        Self::Logs,
    ];

    /// The signal of a table, or `None` if its rows never expire.
    pub fn of(table: &Table) -> Option<Self> {
        Some(match (table.database, table.family, table.interval) {
            ("flow_log", "l7_flow_log", _) | ("telemetry", "spans", _) => Self::Requests,
            ("flow_log", ..) => Self::Flows,
            ("flow_metrics", _, Some(1)) => Self::SecondMetrics,
            ("flow_metrics", "application_map" | "network_map", Some(60)) => Self::RawMinuteMetrics,
            ("flow_metrics" | "rollup", _, Some(60)) | ("rollup", "departures", _) => Self::MinuteMetrics,
            ("rollup", _, Some(_)) | ("rollup", "manifest", _) => Self::HourMetrics,
            ("profile", ..) => Self::Profiles,
            ("event", ..) => Self::Events,
            ("host", ..) => Self::Devices,
            ("telemetry", "logs", _) => Self::Logs,
            ("telemetry", ..) | ("rollup", "summaries", _) => Self::Samples,
            _ => return None,
        })
    }

    /// The name of its setting. It is also stored, so it must not change.
    pub const fn name(self) -> &'static str {
        self.declaration().0
    }

    /// The signal that had its tables in earlier releases, whose setting counts where it has none.
    pub const fn predecessor(self) -> Option<Self> {
        match self {
            Self::RawMinuteMetrics => Some(Self::MinuteMetrics),
            _ => None,
        }
    }

    const fn default_days(self) -> u32 {
        self.declaration().1.ttl_days.expect("the tables of a signal expire")
    }

    const fn declaration(self) -> (&'static str, &'static Table) {
        match self {
            Self::Requests => ("requests", &L7_FLOW_LOG),
            Self::Flows => ("flows", &L4_FLOW_LOG),
            Self::SecondMetrics => ("second_metrics", &APPLICATION_MAP_1S),
            Self::RawMinuteMetrics => ("raw_minute_metrics", &APPLICATION_MAP_1M),
            Self::MinuteMetrics => ("minute_metrics", &APPLICATION_1M),
            Self::HourMetrics => ("hour_metrics", &APPLICATION_1H),
            Self::Profiles => ("profiles", &IN_PROCESS),
            Self::Events => ("events", &PROCESS_EVENT),
            Self::Devices => ("devices", &DEVICE),
            Self::Samples => ("samples", &SAMPLES),
            Self::Logs => ("logs", &LOGS),
        }
    }
}

/// The retention of every signal, in days.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention([u32; Signal::ALL.len()]);

impl Default for Retention {
    fn default() -> Self {
        Self(Signal::ALL.map(Signal::default_days))
    }
}

impl Retention {
    pub fn with(mut self, signal: Signal, days: u32) -> Self {
        self.0[signal as usize] = days;
        self
    }

    pub fn days(&self, signal: Signal) -> u32 {
        self.0[signal as usize]
    }

    /// The days for which a table keeps its rows. One that is declared to outlive the others of its signal,
    /// as series outlive their samples, does so with any setting.
    pub fn table_days(&self, table: &Table) -> Option<u32> {
        let signal = Signal::of(table)?;
        let days = self.days(signal) + table.ttl_days?.saturating_sub(signal.default_days());
        // Rows of these signals cannot be counted without their departures and manifest.
        let counted = [Signal::Requests, Signal::SecondMetrics, Signal::MinuteMetrics];
        let is_bookkeeping = [&DEPARTURES, &MANIFEST].into_iter().any(|it| std::ptr::eq(it, table));
        Some(counted.into_iter().filter(|_| is_bookkeeping).map(|it| self.days(it)).fold(days, u32::max))
    }

    /// The earliest Unix second that a table keeps at `now`.
    pub fn first_second(&self, table: &Table, now: i64) -> i64 {
        self.table_days(table).map_or(0, |days| now - i64::from(days) * 86_400)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::{SERIES, TABLES};

    #[test]
    fn the_defaults_are_the_declarations_of_all_tables() {
        for table in TABLES {
            assert_eq!(Retention::default().table_days(table), table.ttl_days, "{}", table.name);
        }
    }

    #[test]
    fn a_setting_changes_only_its_signal_and_series_outlive_samples() {
        let retention = Retention::default().with(Signal::Samples, 90);
        assert_eq!([&SAMPLES, &SERIES, &LOGS].map(|it| retention.table_days(it).unwrap()), [90, 91, 7]);
    }

    #[test]
    fn departures_outlive_the_rows_that_they_apply_to() {
        let retention = Retention::default().with(Signal::Requests, 60).with(Signal::HourMetrics, 40);
        assert_eq!([&DEPARTURES, &MANIFEST].map(|it| retention.table_days(it).unwrap()), [60, 60]);
    }
}
