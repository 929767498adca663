//! Runs the agent as a process, and reads the kernel's statistics of its eBPF programs.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use metaflow_agent::ebpf::loader::{self, ProgramCost};
use metaflow_testkit::{binary, signal, tail, wait_for};
use rustix::process::Signal;
use serde_json::Value;
use tokio::process::{Child, Command};

/// Kernel clock ticks per second (`getconf CLK_TCK`).
const TICKS_PER_SECOND: f64 = 100.0;
/// Time for the agent to scan the running programs for libraries.
const SETTLE_TIME: Duration = Duration::from_millis(1_500);
/// Time from a request until its row reaches the node: half a second in the ring buffer, then batching and
/// the spool, plus a margin.
pub(crate) const DELIVERY_DELAY: Duration = Duration::from_millis(1_500);
/// Time for all threads to stop after SIGSTOP.
const STOP_DELAY: Duration = Duration::from_millis(3);
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const BPF_STATS_SYSCTL: &str = "/proc/sys/kernel/bpf_stats_enabled";

/// What the agent observes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Packets,
    Processes,
    Both,
    /// Packets and processes, but enabled only half of the time.
    Switched,
}

impl Mode {
    pub(crate) const ALL: [Self; 4] = [Self::Packets, Self::Processes, Self::Both, Self::Switched];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Packets => "packets",
            Self::Processes => "processes (eBPF)",
            Self::Both => "both",
            Self::Switched => "switched",
        }
    }

    fn configuration(self) -> &'static str {
        match self {
            Self::Packets => "[ebpf]\nenabled = \"off\"\n",
            // The agent waits for an interface that does not exist, so it captures no packets.
            Self::Processes => {
                "[capture]\ninterfaces = [\"metaflow-none\"]\n[ebpf]\nenabled = \"required\"\n"
            }
            Self::Both => "[ebpf]\nenabled = \"required\"\n",
            // Use a higher limit, because the agent is enabled only half of the time but should send as many
            // rows.
            Self::Switched => "request_rows_max = 5000\n[ebpf]\nenabled = \"required\"\n",
        }
    }
}

pub(crate) struct Agent {
    child: Child,
    dir: PathBuf,
}

impl Agent {
    /// Starts the agent and waits until it is capturing. If another agent on this machine is using eBPF, this
    /// waits for it to exit.
    pub(crate) async fn start(dir: &Path, server: &str, mode: Mode) -> Result<Self> {
        let dir = dir.join("agent");
        let mut agent = Self { child: Self::spawn(&dir, server, mode)?, dir };
        wait_for("the agent to start observing", WAIT_TIMEOUT, async || {
            let log = fs::read_to_string(agent.dir.join("agent.log"))?;
            if agent.child.try_wait()?.is_some() {
                agent.child = Self::spawn(&agent.dir, server, mode)?;
            }
            ensure!(log.contains("capturing"), "{log}");
            Ok::<(), anyhow::Error>(())
        })
        .await?;
        tokio::time::sleep(SETTLE_TIME).await;
        Ok(agent)
    }

    fn spawn(dir: &Path, server: &str, mode: Mode) -> Result<Child> {
        fs::remove_dir_all(dir).ok();
        fs::create_dir_all(dir)?;
        let configuration = format!(
            "servers = [\"{server}\"]\ndata_dir = \"{}\"\n[limits]\ncpu_percent_max = 1000\n{}",
            dir.join("data").display(),
            mode.configuration()
        );
        let path = dir.join("agent.toml");
        fs::write(&path, configuration)?;
        let log = fs::File::create(dir.join("agent.log"))?;
        let child = Command::new(binary("metaflow-agent"))
            .arg("--config")
            .arg(&path)
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()?;
        Ok(child)
    }

    /// Briefly stops the process. This interrupts the threads that are waiting for records (see `signal(7)`),
    /// so that they notice changed settings immediately.
    pub(crate) async fn interrupt(&self) -> Result<()> {
        signal(&self.child, Signal::STOP)?;
        tokio::time::sleep(STOP_DELAY).await;
        signal(&self.child, Signal::CONT)
    }

    pub(crate) fn cpu_us(&self) -> Result<f64> {
        cpu_us(self.child.id().context("the agent has exited")?)
    }

    pub(crate) fn peak_bytes(&self) -> Result<f64> {
        let pid = self.child.id().context("the agent has exited")?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find(|line| line.starts_with("VmHWM:")).context("no VmHWM")?;
        let kib: f64 = line.split_whitespace().nth(1).context("missing value")?.parse()?;
        Ok(kib * 1024.0)
    }

    /// Stops the agent. Returns the number of requests that became rows, and a summary of losses.
    pub(crate) async fn end(mut self) -> Result<(f64, String)> {
        signal(&self.child, Signal::TERM)?;
        let ended = tokio::time::timeout(WAIT_TIMEOUT, self.child.wait())
            .await
            .context("timed out waiting for the agent to exit")??;
        ensure!(ended.success(), "the agent exited with {ended}:\n{}", tail(&self.dir.join("agent.log")));
        let status: Value = serde_json::from_str(&fs::read_to_string(self.dir.join("data/status.json"))?)?;
        let mut lost: Vec<String> = status["losses"]
            .as_object()
            .into_iter()
            .flatten()
            .map(|(reason, count)| format!("{reason} {count}"))
            .collect();
        if status["shedding"] != 0 {
            lost.push("the agent shed load".to_owned());
        }
        Ok((status["sessions"].as_f64().unwrap_or(0.0), lost.join(", ")))
    }
}

/// User and system time of a process, in microseconds.
pub(crate) fn cpu_us(pid: u32) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let after_name = stat.rsplit_once(')').context("no process name")?.1;
    let mut fields = after_name.split_whitespace().skip(11);
    let mut ticks = || -> Result<f64> { Ok(fields.next().context("no CPU time")?.parse()?) };
    Ok((ticks()? + ticks()?) / TICKS_PER_SECOND * 1e6)
}

/// Enables the kernel's run count and time statistics for eBPF programs until `end` is called.
pub(crate) struct Statistics {
    before: Vec<ProgramCost>,
    setting: String,
}

impl Statistics {
    pub(crate) fn begin() -> Result<Self> {
        let setting = fs::read_to_string(BPF_STATS_SYSCTL)?;
        fs::write(BPF_STATS_SYSCTL, "1")?;
        Ok(Self { before: loader::program_costs(), setting })
    }

    /// Cost of each program since `begin`.
    pub(crate) fn end(self) -> Result<Vec<ProgramCost>> {
        let after = loader::program_costs();
        fs::write(BPF_STATS_SYSCTL, self.setting.trim())?;
        Ok(after
            .into_iter()
            .map(|cost| match self.before.iter().find(|before| before.name == cost.name) {
                Some(before) => ProgramCost {
                    runs: cost.runs - before.runs,
                    nanoseconds: cost.nanoseconds - before.nanoseconds,
                    ..cost
                },
                None => cost,
            })
            .collect())
    }
}
