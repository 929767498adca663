//! What the requests and responses of all pages have in common.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::query::Partial;

/// The time range and the filter of a page.
#[derive(Debug, Clone, Default, Serialize, Deserialize, IntoParams, ToSchema)]
#[serde(default)]
pub struct PageRequest {
    /// The length of a range that ends now, in seconds. From 15 minutes on it starts with a whole minute, and
    /// from a day on with a whole hour. Default: 900.
    pub last: Option<u32>,
    /// The start of a fixed range, in Unix seconds.
    pub from: Option<u32>,
    /// The end of that range, which it excludes.
    pub to: Option<u32>,
    /// In the filter syntax, such as `namespace=shop -protocol=dns`.
    pub filter: String,
    /// Ignores the invalid terms of the filter instead of failing.
    pub lenient: bool,
    /// Reads only the end of a range that has too many rows for a filter that no rollup or index serves.
    pub limit_scan: bool,
}

/// What a result is subject to.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Caveats {
    /// Notes on how to interpret the result.
    pub notes: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partial: Option<Partial>,
    /// The Unix second at which the figures end, if the range ends later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counted_until: Option<u32>,
    /// The Unix second from which counts may be too low, until their minute has closed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provisional_since: Option<u32>,
}

impl PageRequest {
    pub const LAST_DEFAULT: u32 = 900;

    /// The Unix seconds of its range at a time. A range that ends now includes the current second.
    pub fn range(&self, now: u32) -> Result<Range<u32>, &'static str> {
        match (self.last, self.from, self.to) {
            (None, Some(from), Some(to)) if from < to => Ok(from..to),
            (last, None, None) if last != Some(0) => Ok(latest(last.unwrap_or(Self::LAST_DEFAULT), now)),
            _ => Err("the time range is either last, of at least 1 second, or from and a later to"),
        }
    }
}

/// The last seconds up to a time. They start where whole rows of the rollups serve them.
pub fn latest(seconds: u32, now: u32) -> Range<u32> {
    let start = now.saturating_sub(seconds);
    let start = match start_unit(seconds) {
        1 => start + 1,
        unit => start / unit * unit,
    };
    start..now.saturating_add(1)
}

/// The [`latest`] seconds start at a multiple of this.
pub fn start_unit(seconds: u32) -> u32 {
    match seconds {
        ..900 => 1,
        900..86_400 => 60,
        _ => 3_600,
    }
}
