//! Rules, without I/O or a clock: rule files, the life cycle of alerts, and the bodies of notifications.
//!
//! ```text
//! YAML --rules--> Group --settings--> Config --+--state--> State --notification--> JSON
//!                                              |             |
//!                           Samples --results--+-------------+--> recorded series
//! ```
//!
//! Rules, silences, receivers and each rule's [`state::State`] are replicated settings. The node's `alerts`
//! module runs the queries and sends the requests. Grouping across rules, inhibition and escalation are left
//! to Alertmanager.

pub mod notification;
pub mod results;
pub mod rules;
pub mod settings;
pub mod state;
pub mod template;

use std::{
    collections::BTreeMap,
    time::{Duration, UNIX_EPOCH},
};

pub type Labels = BTreeMap<String, String>;

/// Leaves a margin to the 256 KiB of a replicated setting.
const SETTING_BYTES_MAX: usize = 240 << 10;

/// The label with the name of an alert's rule.
pub const ALERT_NAME: &str = "alertname";

/// The metrics that have a series for each pending or firing alert.
pub const ALERT_METRICS: [&str; 2] = ["ALERTS", "ALERTS_FOR_STATE"];

/// Formats Unix seconds as RFC 3339.
pub fn timestamp(seconds: u32) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.into())).to_string()
}

fn to_json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("all maps have strings as keys")
}

/// Splits items into runs of at most `bytes_max`, or else of one item.
fn chunks<T>(items: &[T], bytes_max: usize, bytes: impl Fn(&T) -> usize) -> impl Iterator<Item = &[T]> {
    let mut total = items.first().map_or(0, &bytes);
    items.chunk_by(move |_, next| {
        let more = bytes(next);
        let fits = total + more <= bytes_max;
        total = if fits { total + more } else { more };
        fits
    })
}
