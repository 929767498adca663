//! Progress indicators for commands that wait.
//!
//! They are drawn on standard error, only if that is a terminal, and are erased when dropped.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// Keeps the indicator moving during a slow request.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// A spinner for an operation of unknown length.
pub(crate) fn spinner() -> ProgressBar {
    animate(ProgressBar::new_spinner(), "{spinner} {elapsed} {wide_msg}")
}

pub(crate) fn bar(steps: usize) -> ProgressBar {
    animate(ProgressBar::new(steps as u64), "{spinner} {elapsed} {bar:24} {pos}/{len} {wide_msg}")
}

fn animate(indicator: ProgressBar, template: &str) -> ProgressBar {
    indicator.set_style(ProgressStyle::with_template(template).expect("the templates are valid constants"));
    if !indicator.is_hidden() {
        indicator.enable_steady_tick(REDRAW_INTERVAL);
    }
    indicator
}
