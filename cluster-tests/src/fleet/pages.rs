//! Loads pages from a fleet's node. `ui/tests/load-pages.js` sends the requests, with the UI's own code.

use std::{
    path::Path,
    process::{Output, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result};
use metaflow_schema::enums::L7Protocol;
use metaflow_testkit::binary;
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
};

use super::{
    Fleet,
    costs::{Interval, Work},
    size::{listener, service_name},
};

/// The service that pages are about by default.
pub const SERVICE: u32 = 7;
/// The commands that are measured like pages, and whether they take the range.
const COMMANDS: [(&str, bool); 3] = [("top", false), ("requests", true), ("logs", true)];
/// The rows of a trace are stored by then.
const SUBJECT_AGE_SECONDS: u32 = 60;

/// Sends the requests of pages. Dropping this kills its process.
pub struct Loader<'a> {
    fleet: &'a Fleet,
    /// The UI's pages, the dashboards, the commands as `cli/NAME`, and `diagnosis` for a round of the
    /// detector without its caches.
    pub pages: Vec<String>,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
    _process: Child,
}

/// One load of a page.
pub struct Load {
    pub interval: Interval,
    /// The first error that the page would show.
    pub error: Option<String>,
}

impl<'a> Loader<'a> {
    /// The fleet must have its history. The pages search for a log line and a trace that are recent now.
    pub async fn start(fleet: &'a Fleet) -> Result<Self> {
        fleet.wait_for_detector().await?;
        let [latest] = fleet.client.numbers("SELECT toUnixTimestamp(max(time)) FROM telemetry.logs").await?;
        let second = u32::try_from(latest)? - SUBJECT_AGE_SECONDS;
        // With whole seconds as bounds, ClickHouse would skip a part that starts within the last one.
        let line = format!(
            "SELECT max(extract(body, 'request_id=(.*)')) FROM telemetry.logs \
             WHERE toUnixTimestamp(time) = {second}"
        );
        let log_text = fleet.client.execute(&line).await?;
        let requests = (fleet.first_second()..second).rev().flat_map(|second| fleet.traffic.requests(second));
        let mut with_headers = requests.filter(|request| listener(request.service).0 == L7Protocol::Http1);
        let trace_id = with_headers.find_map(|request| request.trace_id).context("no request is traced")?;
        let mut process =
            Command::new(std::env::var_os("METAFLOW_TEST_NODE").unwrap_or_else(|| "node".into()))
                .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../ui"))
                .args(["tests/load-pages.js", &fleet.node.http_url()])
                .args([service_name(SERVICE), format!("{trace_id:032x}"), log_text])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .kill_on_drop(true)
                .spawn()
                .context("failed to start Node.js")?;
        let (input, output) = process.stdin.take().zip(process.stdout.take()).context("no pipes")?;
        let mut output = BufReader::new(output).lines();
        let pages =
            output.next_line().await?.context("the loader has failed; `./dev ui true` installs it")?;
        let commands = COMMANDS.map(|(name, _)| format!("cli/{name}"));
        let pages = pages.split(' ').map(str::to_owned).chain(commands).collect();
        Ok(Self { fleet, pages, input, output, _process: process })
    }

    /// Loads a page for the last `seconds`.
    pub async fn load(&mut self, page: &str, seconds: u32) -> Result<Load> {
        let fleet = self.fleet;
        let (interval, error) = match page.strip_prefix("cli/") {
            Some(command) => Interval::of(fleet, self.run_command(command, seconds)).await?,
            None => Interval::of(fleet, self.view(page, seconds, &serde_json::json!({}))).await?,
        };
        Ok(Load { interval, error })
    }

    /// Loads a page with other `Subjects` of `ui/tests/pages.ts`, and returns its first error.
    pub async fn view(&mut self, page: &str, seconds: u32, subjects: &Value) -> Result<Option<String>> {
        self.input.write_all(format!("{page} {seconds} {subjects}\n").as_bytes()).await?;
        let error = self.output.next_line().await?.context("the loader has exited")?;
        Ok(Some(error).filter(|text| !text.is_empty()))
    }

    /// The statements of pages that have read the most in the last `period`, to explain a failure.
    pub async fn largest_statements(&self, period: Duration) -> Result<String> {
        let sql = format!(
            "SELECT read_rows, type, query_start_time, substring(query, 1, 2000) FROM system.query_log WHERE \
             type != 'QueryStart' AND {} AND query_start_time >= now() - {} ORDER BY read_rows DESC LIMIT 8",
            Work::Pages.condition(),
            period.as_secs() + 2
        );
        self.fleet.client.execute(&sql).await
    }

    /// Returns an error unless it has printed some rows.
    async fn run_command(&self, name: &str, seconds: u32) -> Result<Option<String>> {
        let mut command = Command::new(binary("metaflow"));
        command.arg(name).env("METAFLOW_URL", self.fleet.node.http_url());
        if COMMANDS.contains(&(name, true)) {
            command.arg(format!("--since={seconds}s"));
        }
        let Output { status, stdout, stderr } = command.output().await?;
        let has_rows = status.success() && String::from_utf8_lossy(&stdout).lines().count() > 1;
        Ok((!has_rows).then(|| format!("no rows: {}", String::from_utf8_lossy(&stderr))))
    }
}
