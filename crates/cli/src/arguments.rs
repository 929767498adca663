//! Options shared by several subcommands: time range, output format, watch mode, waiting and dry runs.

use std::time::Duration;

use clap::Args;
use metaflow_alerts::timestamp;
use metaflow_api::common::PageRequest;
use metaflow_terminal::escape_line;
use tokio::time::Instant;

use crate::{
    Failure,
    output::{Format, progress},
    print, printed,
    time::Moment,
};

/// Polling interval for `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Options for read-only subcommands.
#[derive(Debug, Args)]
pub struct View {
    #[command(flatten)]
    pub(crate) output: Output,
    #[command(flatten)]
    watch: Watch,
}

/// The output format.
#[derive(Debug, Args)]
pub struct Output {
    /// Output format. json and yaml include all fields; wide has more columns than table.
    #[arg(short = 'o', long = "output", value_enum, default_value = "table", value_name = "FORMAT")]
    pub(crate) format: Format,
}

/// The time range of a command that reads telemetry.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct TimeRange {
    /// Start of the time range: a duration before now (2h), a time with an offset (2026-01-02T03:04:05Z), a
    /// local time as tables show it (2026-01-02 03:04), a date, or Unix seconds.
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    pub(crate) since: Option<Moment>,
    /// End of the time range, in the same form. Default: now.
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    pub(crate) until: Option<Moment>,
}

/// Watch mode.
#[derive(Debug, Args)]
struct Watch {
    /// Refresh the output every two seconds, or at the given interval, until interrupted.
    #[arg(
        short = 'w',
        long,
        value_name = "INTERVAL",
        num_args = 0..=1,
        default_missing_value = "2s",
        value_parser = interval
    )]
    watch: Option<Duration>,
}

/// Whether to wait for a change to complete.
#[derive(Debug, Args)]
pub struct Wait {
    /// Wait for completion. Exits with 3 on timeout.
    #[arg(long)]
    wait: bool,
    /// Maximum time to wait.
    #[arg(
        long,
        default_value = "60s",
        value_name = "DURATION",
        requires = "wait",
        value_parser = crate::parse_duration
    )]
    timeout: Duration,
}

/// Dry-run mode.
#[derive(Debug, Args)]
pub struct DryRun {
    /// Show what would be done without changing anything.
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// A subcommand's output. If `problem` is set, it describes a problem and the exit code is 3.
#[derive(Debug)]
pub(crate) struct Rendered {
    pub(crate) text: String,
    pub(crate) problem: Option<String>,
}

impl From<String> for Rendered {
    fn from(text: String) -> Self {
        Self { text, problem: None }
    }
}

/// The state of an operation that `--wait` is waiting for.
#[derive(Debug)]
pub(crate) enum Progress {
    Done,
    /// In progress, with a description of what remains.
    Unfinished(String),
}

impl View {
    /// Prints the output of `show`, once or repeatedly.
    pub(crate) async fn run<S: Into<Rendered>>(
        &self,
        mut show: impl AsyncFnMut(Format) -> Result<S, Failure>,
    ) -> Result<(), Failure> {
        let format = self.output.format;
        let Some(interval) = self.watch.watch else {
            let Rendered { text, problem } = show(format).await?.into();
            print(&text)?;
            return problem.map_or(Ok(()), |problem| Err(Failure::Degraded(problem)));
        };
        repeat(interval, async || show(format).await.map(|shown| shown.into().text)).await
    }
}

impl Wait {
    /// Polls `poll` until it reports completion or the timeout expires. Does nothing without `--wait`.
    pub(crate) async fn until(
        &self,
        what: &str,
        mut poll: impl AsyncFnMut() -> Result<Progress, Failure>,
    ) -> Result<(), Failure> {
        if !self.wait {
            return Ok(());
        }
        let deadline = Instant::now() + self.timeout;
        let spinner = progress::spinner();
        loop {
            let Progress::Unfinished(missing) = poll().await? else { return Ok(()) };
            spinner.set_message(escape_line(&format!("{what}: {missing}")).into_owned());
            if Instant::now() >= deadline {
                let timeout = humantime::format_duration(self.timeout);
                return Err(Failure::Degraded(format!(
                    "{what} did not finish within {timeout}: {missing}; it continues in the background"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl TimeRange {
    /// The start and the end in Unix seconds. Without `--since`, the range has the length `default`.
    pub(crate) fn seconds(self, default: Duration) -> Result<(u32, u32), Failure> {
        let now = crate::clock::seconds();
        let end = self.until.map_or(now, |until| until.seconds_at(now));
        let start =
            self.since.map_or_else(|| Moment::Ago(default).seconds_at(end), |since| since.seconds_at(now));
        if start > end {
            return Err(Failure::Usage("--since must be before --until, and in the past".to_owned()));
        }
        Ok((start, end))
    }

    /// The length of a range that ends now, and so moves while a command keeps running.
    fn trailing(self, default: Duration) -> Option<Duration> {
        match (self.since.unwrap_or(Moment::Ago(default)), self.until) {
            (Moment::Ago(length), None) => Some(length),
            _ => None,
        }
    }

    /// It leaves out the second at which the range ends, unless that is its only one.
    pub(crate) fn page(self, default: Duration, filter: String) -> Result<PageRequest, Failure> {
        let (start, end) = self.seconds(default)?;
        let end = if self.until.is_some() { end.max(start.saturating_add(1)) } else { u32::MAX };
        Ok(PageRequest { from: Some(start), to: Some(end), filter, ..PageRequest::default() })
    }

    /// For messages: "in the last 15m".
    pub(crate) fn describe(self, default: Duration) -> String {
        match (self.trailing(default), self.seconds(default).map(|(start, end)| [start, end].map(timestamp)))
        {
            (Some(length), _) => format!("in the last {}", humantime::format_duration(length)),
            (None, Ok([start, end])) => format!("from {start} to {end}"),
            (None, Err(_)) => "in this time range".to_owned(),
        }
    }
}

/// Refreshes the output at each interval until interrupted. Tolerates a temporarily unreachable node.
pub(crate) async fn repeat(
    interval: Duration,
    mut show: impl AsyncFnMut() -> Result<String, Failure>,
) -> Result<(), Failure> {
    loop {
        let started = tokio::time::Instant::now();
        let shown = match show().await {
            Ok(text) => text,
            // The node may just be restarting, so show the error and retry.
            Err(failure @ (Failure::Unreachable(_) | Failure::Degraded(_))) => format!("{failure}\n"),
            Err(failure) => return Err(failure),
        };
        printed(metaflow_terminal::redraw(&shown))?;
        tokio::select! {
            () = tokio::time::sleep(pause(interval, started.elapsed())) => {}
            _ = tokio::signal::ctrl_c() => return Ok(()),
        }
    }
}

/// After a slow refresh, the pause is longer, which leaves the store to others. The UI does the same.
fn pause(interval: Duration, took: Duration) -> Duration {
    const FACTOR: u32 = 3;
    const EXTENDED_MAX: Duration = Duration::from_secs(60);
    interval.max((took * FACTOR).min(EXTENDED_MAX))
}

/// Parses a watch interval. Intervals below the minimum would only add load on the node.
fn interval(text: &str) -> Result<Duration, String> {
    let least = Duration::from_millis(100);
    let interval = crate::parse_duration(text).map_err(|error| format!("{error}; use e.g. 5s"))?;
    if interval < least { Err("must not be shorter than 100ms".to_owned()) } else { Ok(interval) }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Line {
        #[command(flatten)]
        view: View,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        dry_run: DryRun,
    }

    fn parse(line: &str) -> Result<Line, String> {
        Line::try_parse_from(line.split_whitespace()).map_err(|error| error.to_string())
    }

    #[test]
    fn shared_options_are_read() {
        let line = parse("x --watch -o yaml --wait --timeout 5m --dry-run").unwrap();
        assert_eq!(line.view.watch.watch, Some(Duration::from_secs(2)));
        assert_eq!(line.view.output.format, Format::Yaml);
        assert_eq!((line.wait.timeout, line.dry_run.dry_run), (Duration::from_secs(300), true));
        assert_eq!(parse("x -w 500ms").unwrap().view.watch.watch, Some(Duration::from_millis(500)));
        assert_eq!(parse("x").unwrap().view.watch.watch, None);
        for (line, part) in [
            ("x --watch 1ms", "shorter"),
            ("x --watch soon", "5s"),
            ("x --timeout 5s", "--wait"),
            ("x -o xml", "yaml"),
        ] {
            let error = parse(line).unwrap_err();
            assert!(error.contains(part), "{line}: {error}");
        }
    }

    #[test]
    fn slow_refreshes_leave_the_store_most_of_its_time() {
        let seconds =
            |interval, took| pause(Duration::from_secs(interval), Duration::from_secs(took)).as_secs();
        assert_eq!([seconds(5, 1), seconds(5, 4), seconds(5, 30), seconds(90, 30)], [5, 12, 60, 90]);
    }

    #[tokio::test]
    async fn wait_succeeds_or_reports_what_remains() {
        let wait = parse("x --wait --timeout 10s").unwrap().wait;
        let mut looks = 0;
        let done = wait.until("the move", async || {
            looks += 1;
            Ok(if looks == 3 { Progress::Done } else { Progress::Unfinished(String::new()) })
        });
        done.await.unwrap();
        let wait = parse("x --wait --timeout 0s").unwrap().wait;
        let unfinished =
            wait.until("the move", async || Ok(Progress::Unfinished("2 agents are left".to_owned())));
        let failure = unfinished.await.unwrap_err();
        assert_eq!(failure.code(), 3);
        assert!(failure.to_string().contains("2 agents are left"), "{failure}");
        let not_waited = parse("x").unwrap().wait;
        not_waited.until("the move", async || panic!("it looks")).await.unwrap();
    }
}
