//! Configuration that nodes send to this agent. It overrides the agent's file, is applied immediately where
//! that needs no restart, and is kept on disk for the next start.
//!
//! It is kept so that an agent that was switched off stays off, even if it restarts while no node answers.
//! Settings that cannot be applied are reported with every heartbeat. What each setting does is decided
//! elsewhere.

use std::{fs, io, path::PathBuf, sync::Arc};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::config::{Change, Config, Refused, Remote, changes, take_hot};

/// Name of the file in the agent's directory that keeps these settings.
const FILE: &str = "remote.toml";
/// Most keys that are reported to nodes; nobody reads more.
const PENDING_MAX: usize = 16;

/// The current settings, for code that follows their changes.
pub type Running = watch::Receiver<Arc<Config>>;

/// The settings of a node as they are kept on disk.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Kept {
    version: u64,
    settings: String,
}

/// What became of the configuration that a node sent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConfigStatus {
    /// Version of the last accepted configuration; 0 if only the file applies.
    pub version: u64,
    /// Keys whose new value needs a restart.
    pub pending: Vec<String>,
    /// Why the last configuration was not accepted, or only in part.
    pub problem: String,
    /// Whether the host's file does not allow some settings of this version. `problem` names them.
    pub is_limited: bool,
}

/// The settings of the file, with those of a node on top.
#[derive(Debug)]
pub struct Control {
    file: Config,
    /// The latest accepted configuration, including the settings that wait for a restart.
    accepted: Arc<Config>,
    path: PathBuf,
    running: watch::Sender<Arc<Config>>,
    status: ConfigStatus,
}

impl Control {
    /// Starts with the file and the kept settings of a node. At the start all of them apply, also those that
    /// need a restart.
    pub fn open(file: Config) -> Self {
        let path = file.data_dir.join(FILE);
        let (config, status) =
            match read(&path).and_then(|kept| Ok((over(&file, &kept.settings)?, kept.version))) {
                Ok(((config, refused), version)) => {
                    let status = audit(version, &file, &config, &refused);
                    (config, status)
                }
                Err(error) => {
                    let problem = format!("{error:#}");
                    tracing::warn!(
                        problem,
                        "ignoring the kept configuration of a node until a node sends it again"
                    );
                    (file.clone(), ConfigStatus { problem, ..ConfigStatus::default() })
                }
            };
        let accepted = Arc::new(config);
        let (running, _) = watch::channel(Arc::clone(&accepted));
        Self { file, accepted, path, running, status }
    }

    pub fn running(&self) -> Running {
        self.running.subscribe()
    }

    pub fn status(&self) -> &ConfigStatus {
        &self.status
    }

    /// Goes back to the file because the start failed with a node's settings. Only those that can change
    /// while the agent runs are kept.
    pub fn fall_back(&mut self, problem: &anyhow::Error) {
        let wanted = Arc::clone(&self.running.borrow());
        let (config, pending) = take_hot(&self.file, &wanted);
        self.running.send_replace(Arc::new(config));
        self.status.pending = shortened(pending);
        self.status.problem = format!("the agent failed to start with this configuration: {problem:#}");
        tracing::error!(
            problem = self.status.problem,
            "ignoring the node's configuration: using the configuration file only"
        );
    }

    /// Whether a node's settings change anything in the file.
    pub fn has_more_than_the_file(&self) -> bool {
        **self.running.borrow() != self.file
    }

    /// Applies the configuration of a node, or says in [`ConfigStatus::problem`] why it cannot.
    pub fn take(&mut self, version: u64, settings: &str) {
        let (wanted, refused) = match over(&self.file, settings) {
            Ok(wanted) => wanted,
            Err(error) => {
                self.status.problem = format!("{error:#}");
                tracing::error!(
                    version,
                    problem = self.status.problem,
                    "rejected the configuration from the node"
                );
                return;
            }
        };
        let (config, pending) = take_hot(&self.running.borrow(), &wanted);
        self.status = audit(version, &self.accepted, &wanted, &refused);
        self.status.pending = shortened(pending);
        self.accepted = Arc::new(wanted);
        if let Err(error) = self.keep(version, settings) {
            self.status.problem = format!("the configuration will be lost at the next start: {error:#}");
            tracing::warn!(problem = self.status.problem, "failed to save the configuration from the node");
        }
        tracing::info!(version, pending = ?self.status.pending, "applied the configuration from the node");
        self.running.send_if_modified(|running| {
            let is_new = **running != config;
            *running = Arc::new(config);
            is_new
        });
    }

    fn keep(&self, version: u64, settings: &str) -> anyhow::Result<()> {
        if version == 0 {
            return match fs::remove_file(&self.path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
                _ => Ok(()),
            };
        }
        let next = self.path.with_extension("next");
        let text = toml::to_string(&Kept { version, settings: settings.to_owned() })?;
        fs::write(&next, text)
            .and_then(|()| fs::rename(&next, &self.path))
            .with_context(|| format!("failed to write {}", self.path.display()))
    }
}

fn read(path: &std::path::Path) -> anyhow::Result<Kept> {
    match fs::read_to_string(path) {
        Ok(text) => toml::from_str(&text).with_context(|| format!("{} is damaged", path.display())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Kept::default()),
        Err(error) => Err(error).with_context(|| format!("failed to read {}", path.display())),
    }
}

/// Logs what a remote configuration changes and what the host refuses, and returns the status for the node.
fn audit(version: u64, old: &Config, new: &Config, refused: &[Refused]) -> ConfigStatus {
    for Change { key, old, new } in changes(old, new) {
        tracing::info!(version, key, %old, %new, "remote configuration changed a setting");
    }
    for Refused { key, wanted, used } in refused {
        tracing::warn!(version, key, %wanted, %used, "agent.toml does not allow a remote setting");
    }
    let mut status = ConfigStatus { version, is_limited: !refused.is_empty(), ..ConfigStatus::default() };
    if status.is_limited {
        let keys: Vec<&str> = refused.iter().map(|refused| refused.key.as_str()).collect();
        status.problem = format!("not allowed by the host's agent.toml: {}", keys.join(", "));
    }
    status
}

fn over(file: &Config, settings: &str) -> anyhow::Result<(Config, Vec<Refused>)> {
    Ok(Remote::parse(settings)?.over(file)?)
}

fn shortened(mut pending: Vec<String>) -> Vec<String> {
    pending.truncate(PENDING_MAX);
    pending
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_node_set_counts_at_once_where_it_can_and_wholly_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let file = Config { data_dir: folder.path().to_owned(), ..Config::default() };
        let mut control = Control::open(file.clone());
        let running = control.running();
        assert_eq!((**running.borrow() == file, control.status().version), (true, 0));
        control.take(7, "enabled = false\n[capture]\nflows_max = 9");
        assert!(!running.borrow().enabled);
        assert_eq!(running.borrow().capture, file.capture);
        assert_eq!(control.status().pending, ["capture.flows_max"]);

        control.take(8, "[guard]\ncpu_max = 1");
        assert_eq!(control.status().version, 7, "what is refused does not count");
        assert!(control.status().problem.contains("guard.cpu_max"), "{:?}", control.status());

        let mut again = Control::open(file.clone());
        let started = again.running();
        assert_eq!((started.borrow().enabled, started.borrow().capture.flows_max), (false, 9));
        assert_eq!(again.status(), &ConfigStatus { version: 7, ..ConfigStatus::default() });
        again.fall_back(&anyhow::anyhow!("no memory"));
        assert_eq!((started.borrow().enabled, started.borrow().capture == file.capture), (false, true));
        assert!(again.status().problem.contains("no memory"));

        again.take(0, "");
        assert_eq!(**started.borrow(), file);
        assert_eq!(Control::open(file).status(), &ConfigStatus::default());
    }

    #[test]
    fn a_damaged_file_is_no_reason_not_to_start() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(FILE), "version = ").unwrap();
        let file = Config { data_dir: folder.path().to_owned(), ..Config::default() };
        let control = Control::open(file.clone());
        assert_eq!(**control.running().borrow(), file);
        assert!(control.status().problem.contains(FILE));
    }

    #[test]
    fn settings_beyond_the_file_are_refused_and_reported_also_after_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let file = Config { data_dir: directory.path().to_owned(), ..Config::default() };
        let mut control = Control::open(file.clone());
        control.take(3, "enabled = false\nsession.redact = false");
        for control in [&control, &Control::open(file.clone())] {
            assert_eq!(**control.running().borrow(), Config { enabled: false, ..file.clone() });
            let ConfigStatus { version, problem, is_limited, .. } = control.status();
            assert_eq!((*version, *is_limited), (3, true));
            assert_eq!(problem, "not allowed by the host's agent.toml: session.redact");
        }
        control.take(4, "");
        assert_eq!(control.status(), &ConfigStatus { version: 4, ..ConfigStatus::default() });
    }
}
