//! Loads the Java agent (`agent/java`) into the JVMs that the host's configuration names, once each. Its
//! native library is then probed like any other.

use std::collections::HashMap;
use std::io;

use super::mapped_files::{self, LoadedBinary};
use super::name_matcher;
use crate::observed::jvm::{self, AgentLoad, Attach};

/// Built by `./dev java`.
static JAR: &[u8] = include_bytes!("../../../../java/agent.jar");

pub(super) const STEP_INTERVAL_MS: u64 = 500;
/// How long a JVM has to start its attach listener and the Java agent. It needs about a second of CPU time.
const TIMEOUT_MS: u64 = 60_000;

pub(super) struct JavaAgents {
    names: Vec<String>,
    /// `None` once it has succeeded or failed.
    attempts: HashMap<u32, Option<Attempt>>,
}

struct Attempt {
    began_ms: u64,
    attach: Attach,
    load: Option<AgentLoad>,
}

impl JavaAgents {
    pub(super) fn new(names: &[String]) -> Self {
        Self { names: names.to_vec(), attempts: HashMap::new() }
    }

    /// Takes the next step for a process that runs these files, without waiting for it. Returns whether
    /// another step is due after [`STEP_INTERVAL_MS`].
    pub(super) fn step(&mut self, pid: u32, files: &[LoadedBinary], now_ms: u64) -> bool {
        if !self.attempts.contains_key(&pid) && self.is_wanted(pid, files) {
            let attempt = Attempt { began_ms: now_ms, attach: Attach::default(), load: None };
            self.attempts.insert(pid, Some(attempt));
        }
        let Some(Some(attempt)) = self.attempts.get_mut(&pid) else { return false };
        match attempt.step(pid, now_ms) {
            Ok(false) => return true,
            // A busy host can delay a step for longer than a process may block one.
            Err(error) if error.kind() == io::ErrorKind::TimedOut && !attempt.is_late(now_ms) => return true,
            Ok(true) => tracing::info!(pid, "loaded the Java agent"),
            Err(error) => tracing::warn!(%error, pid, "failed to load the Java agent: see docs/java.md"),
        }
        self.attempts.insert(pid, None);
        false
    }

    pub(super) fn remove(&mut self, pid: u32) {
        self.attempts.remove(&pid);
    }

    /// A JVM without a socket has nothing to report yet, and may be too young to handle the signal.
    fn is_wanted(&self, pid: u32, files: &[LoadedBinary]) -> bool {
        !self.names.is_empty()
            && jvm::is_hotspot(files.iter().map(LoadedBinary::name))
            && files.iter().all(|file| file.name() != jvm::AGENT_LIBRARY)
            && name_matcher(pid).is_some_and(|is_in| is_in(&self.names))
            && mapped_files::has_network_socket(pid)
    }
}

impl Attempt {
    fn is_late(&self, now_ms: u64) -> bool {
        now_ms > self.began_ms + TIMEOUT_MS
    }

    /// Returns whether the Java agent has started.
    fn step(&mut self, pid: u32, now_ms: u64) -> io::Result<bool> {
        if self.load.is_none() {
            self.load = self.attach.connect(pid)?.map(|jvm| jvm.load_agent(JAR)).transpose()?;
        }
        if let Some(load) = &mut self.load
            && load.has_started()?
        {
            return Ok(true);
        }
        if self.is_late(now_ms) {
            return Err(io::Error::other("it does not respond to attach requests"));
        }
        Ok(false)
    }
}
