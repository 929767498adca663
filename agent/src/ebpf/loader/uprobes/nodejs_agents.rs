//! Loads the Node.js agent (`agent/nodejs`) into the processes that the host's configuration names, once
//! each. Its native library is then probed like any other.

use std::collections::HashSet;
use std::io;
use std::thread::JoinHandle;

use super::mapped_files::{self, LoadedBinary};
use super::name_matcher;
use crate::observed::nodejs;
use crate::watchdog::catch_panic;

/// Built by `./dev nodejs`.
static SCRIPT: &str = include_str!("../../../../nodejs/bundle.js");
/// The native library that it loads.
const LIBRARY: &str = "libmetaflow-nodejs.so";
/// How long after its inspector has closed a process has to load the library.
const LOAD_TIMEOUT_MS: u64 = 10_000;

pub(super) struct NodejsAgents {
    names: Vec<String>,
    tried: HashSet<u32>,
    /// One at a time, because the inspectors of a network namespace use the same port.
    attempt: Option<Attempt>,
}

struct Attempt {
    pid: u32,
    /// `None` once the script has been delivered.
    thread: Option<JoinHandle<io::Result<()>>>,
    delivered_ms: u64,
    has_exited: bool,
}

impl NodejsAgents {
    pub(super) fn new(names: &[String]) -> Self {
        Self { names: names.to_vec(), tried: HashSet::new(), attempt: None }
    }

    /// Takes the next step for a process that runs these files, without waiting for it. Returns whether
    /// another step is due.
    pub(super) fn step(&mut self, pid: u32, files: &[LoadedBinary], now_ms: u64) -> bool {
        self.attempt.take_if(|it| it.has_exited && it.thread.as_ref().is_none_or(JoinHandle::is_finished));
        let result = if let Some(attempt) = self.attempt.as_mut().filter(|attempt| attempt.pid == pid) {
            attempt.step(files, now_ms)
        } else if self.tried.contains(&pid) || !self.is_wanted(pid, files) {
            return false;
        } else if self.attempt.is_some() {
            return true;
        } else {
            self.start(pid, files).map(|()| false)
        };
        match result {
            Ok(false) => return true,
            Ok(true) => tracing::info!(pid, "loaded the Node.js agent"),
            Err(error) => tracing::warn!(%error, pid, "failed to load the Node.js agent: see docs/nodejs.md"),
        }
        self.attempt = None;
        false
    }

    pub(super) fn remove(&mut self, pid: u32) {
        self.tried.remove(&pid);
        if let Some(attempt) = &mut self.attempt {
            attempt.has_exited |= attempt.pid == pid;
        }
    }

    fn start(&mut self, pid: u32, files: &[LoadedBinary]) -> io::Result<()> {
        self.tried.insert(pid);
        let shared = files.iter().find(|file| file.name().starts_with("libuv.so"));
        let libuv = shared.or_else(|| files.iter().find(|file| nodejs::is_runtime(file.name())));
        let libuv = libuv.ok_or(io::ErrorKind::NotFound)?.file.clone();
        let thread = std::thread::Builder::new().name("attach".to_owned()).spawn(move || {
            catch_panic(|| nodejs::run_script(pid, &libuv, SCRIPT))
                .unwrap_or_else(|| Err(io::Error::other("the attach thread panicked")))
        })?;
        self.attempt = Some(Attempt { pid, thread: Some(thread), delivered_ms: 0, has_exited: false });
        Ok(())
    }

    /// A process without a socket has nothing to report yet, and may not have set up its signal handlers.
    fn is_wanted(&self, pid: u32, files: &[LoadedBinary]) -> bool {
        !self.names.is_empty()
            && files.iter().any(|file| nodejs::is_runtime(file.name()))
            && files.iter().all(|file| file.name() != LIBRARY)
            && name_matcher(pid).is_some_and(|is_in| is_in(&self.names) || self.selects_all())
            && mapped_files::has_network_socket(pid)
    }

    /// Since version 23, `ps` shows the name of the main thread instead of `node`.
    fn selects_all(&self) -> bool {
        self.names.iter().any(|name| name == "node")
    }
}

impl Attempt {
    /// Returns whether the Node.js agent has started.
    fn step(&mut self, files: &[LoadedBinary], now_ms: u64) -> io::Result<bool> {
        if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
            thread.join().map_err(|_| io::Error::other("the attach thread panicked"))??;
            self.delivered_ms = now_ms;
        }
        let is_loaded = files.iter().any(|file| file.name() == LIBRARY);
        if self.thread.is_none() && !is_loaded && now_ms > self.delivered_ms + LOAD_TIMEOUT_MS {
            return Err(io::Error::other("it did not load the library, and its output may have the reason"));
        }
        Ok(self.thread.is_none() && is_loaded)
    }
}
