//! Reports what is wrong with log files, without repeating it at every scan.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use super::Context;

/// Maximum distinct problems that are reported in each interval.
const PROBLEMS_MAX: usize = 64;
const REPEAT_INTERVAL: Duration = Duration::from_secs(3_600);

#[derive(Default)]
pub(super) struct Problems {
    pub(super) reported: HashSet<String>,
    /// The reported files with invalid text, the latest first.
    invalid: Vec<String>,
    since: Option<Instant>,
}

impl Problems {
    /// Returns whether the problem is new.
    pub(super) fn report(&mut self, context: &Context, problem: String) -> bool {
        if self.since.is_none_or(|since| since.elapsed() >= REPEAT_INTERVAL) {
            *self = Self { since: Some(Instant::now()), ..Self::default() };
        }
        let is_new = self.reported.len() < PROBLEMS_MAX && !self.reported.contains(&problem);
        if is_new {
            context.report(&problem);
            self.reported.insert(problem);
        }
        is_new
    }

    pub(super) fn lose_position(&mut self, context: &Context, path: &str, cause: &str) {
        context.count_lost_position();
        self.report(context, format!("lines of {path} may be lost: {cause}"));
    }

    pub(super) fn report_invalid(&mut self, context: &Context, path: &str, encoding: &str) {
        if self.report(context, format!("{path} is not valid {encoding}: set its encoding in logs.files")) {
            // Nodes show only the last error, and one wrong rule affects many files.
            self.invalid.insert(0, path.to_owned());
            let all = format!("invalid text; set encoding in logs.files for {}", self.invalid.join(", "));
            context.sink.metrics.record_error(&all);
        }
    }
}
