//! Spreads virtual agents over several processes, to stay within the open file limit. Each process
//! periodically reports its counts.

use std::{
    collections::BTreeMap,
    path::Path,
    process::Stdio,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use metaflow_tls::{Client, ClientFiles, HTTP_2, Identity};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    process::{Child, Command},
    time::MissedTickBehavior,
};

use super::{Config, Count, VirtualAgents};

/// How often a process reports its counts.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);
/// Number of file descriptors per process reserved for things other than agent connections.
const RESERVED_FILES: u64 = 300;

/// Worker processes that each run a share of the agents.
pub struct AgentProcesses {
    counts: Arc<Mutex<BTreeMap<u32, Count>>>,
    children: Vec<Child>,
}

/// Raises the open file limit as far as possible. Returns the number of connections that this process can
/// then have.
pub fn connections_max() -> u32 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    let files = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(_) => limit.current,
    };
    u32::try_from(files.unwrap_or(u64::MAX).saturating_sub(RESERVED_FILES)).unwrap_or(u32::MAX)
}

impl AgentProcesses {
    /// Re-executes this program several times, each with at most `agents_max` agents. `arguments` must make
    /// it call [`work`] with the arguments that follow them. For TLS, `tls` is the directory created by
    /// `metaflow ctl cert bootstrap --agents`.
    pub fn start(config: &Config, agents_max: u32, tls: Option<&Path>, arguments: &[&str]) -> Result<Self> {
        let counts = Arc::<Mutex<BTreeMap<u32, Count>>>::default();
        let parts = config.agents.div_ceil(agents_max.max(1)).max(1);
        let mut children = Vec::new();
        let mut first = config.first;
        for part in 0..parts {
            let agents = config.agents / parts + u32::from(part < config.agents % parts);
            let mut child = Command::new(std::env::current_exe()?)
                .args(arguments)
                .arg(first.to_string())
                .arg(agents.to_string())
                .arg((config.starts_per_second / parts).max(1).to_string())
                .arg(config.batches.to_string())
                .arg(config.sender.heartbeat.as_millis().to_string())
                .arg(config.sender.idle_timeout.as_millis().to_string())
                .arg(tls.unwrap_or_else(|| Path::new("")))
                .args(&config.sender.servers)
                // The process exits when this pipe closes.
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .kill_on_drop(true)
                .spawn()
                .context("failed to start an agent worker process")?;
            let output = child.stdout.take().context("the agent worker process has no stdout")?;
            let known = Arc::clone(&counts);
            tokio::spawn(async move {
                let mut lines = BufReader::new(output).lines();
                while let Ok(Some(line)) = lines.next_line().await {
                    if let Ok(count) = serde_json::from_str(&line) {
                        lock(&known).insert(part, count);
                    }
                }
            });
            children.push(child);
            first += agents;
        }
        Ok(Self { counts, children })
    }

    /// The sum of the latest reports of all processes.
    pub fn count(&self) -> Count {
        let mut sum = Count::default();
        lock(&self.counts).values().for_each(|count| sum.add(count));
        sum
    }

    pub fn pids(&self) -> Vec<u32> {
        self.children.iter().filter_map(Child::id).collect()
    }
}

fn lock(counts: &Mutex<BTreeMap<u32, Count>>) -> MutexGuard<'_, BTreeMap<u32, Count>> {
    counts.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The main function of a worker process: runs its agents until stdin closes. `arguments` are those that
/// [`AgentProcesses::start`] appended.
pub async fn work(arguments: &[String]) -> Result<()> {
    let [first, agents, starts, batches, heartbeat, silence, tls, servers @ ..] = arguments else {
        anyhow::bail!("an agent worker process needs eight arguments")
    };
    let mut config = Config::new(agents.parse()?, servers.to_vec());
    config.first = first.parse()?;
    config.starts_per_second = starts.parse()?;
    config.batches = batches.parse()?;
    config.sender.heartbeat = Duration::from_millis(heartbeat.parse()?);
    config.sender.idle_timeout = Duration::from_millis(silence.parse()?);
    if !tls.is_empty() {
        let file = |name: &str| Path::new(tls).join(name);
        let identity = Identity { certificate: file("agent.crt"), key: file("agent.key") };
        let files = ClientFiles { ca: file("ca.crt"), identity: Some(identity) };
        config.sender.tls = Some(Client::load(files, HTTP_2)?);
    }
    let capacity = connections_max();
    ensure!(
        config.agents <= capacity,
        "the open file limit allows {capacity} agents per process, not {}",
        config.agents
    );
    let virtual_agents = VirtualAgents::start(config);
    let mut tick = tokio::time::interval(REPORT_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut input = BufReader::new(tokio::io::stdin()).lines();
    loop {
        tokio::select! {
            _ = tick.tick() => {
                #[expect(clippy::print_stdout, reason = "the parent process reads it from the pipe")]
                {
                    println!("{}", serde_json::to_string(&virtual_agents.count())?);
                }
            }
            line = input.next_line() => if line?.is_none() { return Ok(()) },
        }
    }
}
