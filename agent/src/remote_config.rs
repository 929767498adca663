//! Remote configuration, which nodes send to this agent. It overrides the agent's file, takes effect
//! immediately unless it needs a restart, and is saved to disk for the next start.
//!
//! Saving it ensures that a disabled agent stays disabled, even if it restarts while no node is reachable.
//! Settings that cannot be applied are reported in every heartbeat. The settings themselves are interpreted
//! elsewhere.

use std::{fs, io, path::PathBuf, sync::Arc};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::config::{Change, Config, Refused, RemoteConfig, apply_hot, changes};

/// The file in the agent's data directory that stores the remote configuration.
const FILE: &str = "remote.toml";
/// Maximum pending keys reported to nodes; nobody would read more.
const PENDING_MAX: usize = 16;

/// No node has this version, so each sends its own.
const UNKNOWN_VERSION: u64 = u64::MAX;

/// A watch on the effective configuration.
pub type ConfigWatch = watch::Receiver<Arc<Config>>;

/// The remote configuration as saved on disk.
#[derive(Debug, Default, Serialize, Deserialize)]
struct SavedConfig {
    version: u64,
    settings: String,
}

/// The status of the remote configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConfigStatus {
    /// Version of the last accepted configuration; 0 if only the file applies.
    pub version: u64,
    /// Keys whose new value needs a restart.
    pub pending: Vec<String>,
    /// Why the last configuration was rejected or only partly applied.
    pub problem: String,
    /// Whether the host's file disallows some settings of this version. `problem` lists them.
    pub is_limited: bool,
}

/// The file configuration with the remote configuration layered on top.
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
    /// Combines the file with the saved remote configuration. At startup all settings apply, including those
    /// that need a restart.
    pub fn open(file: Config) -> Self {
        let path = file.data_dir.join(FILE);
        let (config, status) = match read(&path)
            .and_then(|saved| Ok((overlay(&file, &saved.settings)?, saved.version)))
        {
            Ok(((config, refused), version)) => {
                let status = audit(version, &file, &config, &refused);
                (config, status)
            }
            Err(error) => {
                let problem = format!("{error:#}");
                tracing::warn!(problem, "the saved remote configuration is invalid; waiting for a node's");
                let valid = read(&path).ok().and_then(|saved| overlay_valid_part(&file, &saved.settings));
                let config = valid.unwrap_or_else(|| Config { enabled: false, ..file.clone() });
                (config, ConfigStatus { version: UNKNOWN_VERSION, problem, ..ConfigStatus::default() })
            }
        };
        let accepted = Arc::new(config);
        let (running, _) = watch::channel(Arc::clone(&accepted));
        Self { file, accepted, path, running, status }
    }

    pub fn running(&self) -> ConfigWatch {
        self.running.subscribe()
    }

    pub fn status(&self) -> &ConfigStatus {
        &self.status
    }

    /// Reverts to the file after startup failed with the remote configuration. Only hot-reloadable remote
    /// settings are kept.
    pub fn fall_back(&mut self, problem: &anyhow::Error) {
        let wanted = Arc::clone(&self.running.borrow());
        let (config, pending) = apply_hot(&self.file, &wanted);
        self.running.send_replace(Arc::new(config));
        self.status.pending = shortened(pending);
        self.status.problem = format!("the agent failed to start with this configuration: {problem:#}");
        tracing::error!(
            problem = self.status.problem,
            "ignoring the remote configuration: using only the configuration file"
        );
    }

    /// Whether the remote configuration overrides anything in the file.
    pub fn has_overrides(&self) -> bool {
        **self.running.borrow() != self.file
    }

    /// Applies a remote configuration, or records in [`ConfigStatus::problem`] why it cannot.
    pub fn apply(&mut self, version: u64, settings: &str) {
        let (wanted, refused) = match overlay(&self.file, settings) {
            Ok(wanted) => wanted,
            Err(error) => {
                self.status.problem = format!("{error:#}");
                tracing::error!(
                    version,
                    problem = self.status.problem,
                    "rejected the configuration from the node"
                );
                // Its rules for redaction must not wait for an upgrade of the agent.
                let running = Config::clone(&self.running.borrow());
                self.running.send_replace(Arc::new(match overlay_valid_part(&self.file, settings) {
                    Some(valid) => Config { redaction: valid.redaction, ..running },
                    None => Config { enabled: false, ..running },
                }));
                return;
            }
        };
        let (config, pending) = apply_hot(&self.running.borrow(), &wanted);
        self.status = audit(version, &self.accepted, &wanted, &refused);
        self.status.pending = shortened(pending);
        self.accepted = Arc::new(wanted);
        if let Err(error) = self.save(version, settings) {
            self.status.problem = format!("the configuration will be lost on restart: {error:#}");
            tracing::warn!(problem = self.status.problem, "failed to save the configuration from the node");
        }
        tracing::info!(version, pending = ?self.status.pending, "applied the configuration from the node");
        self.running.send_if_modified(|running| {
            let is_new = **running != config;
            *running = Arc::new(config);
            is_new
        });
    }

    fn save(&self, version: u64, settings: &str) -> anyhow::Result<()> {
        if version == 0 {
            return match fs::remove_file(&self.path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
                _ => Ok(()),
            };
        }
        let text = toml::to_string(&SavedConfig { version, settings: settings.to_owned() })?;
        Ok(metaflow_files::replace(&self.path, text, metaflow_files::PRIVATE)?)
    }
}

fn read(path: &std::path::Path) -> anyhow::Result<SavedConfig> {
    match fs::read_to_string(path) {
        Ok(text) => toml::from_str(&text).with_context(|| format!("{} is corrupt", path.display())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(SavedConfig::default()),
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

fn overlay(file: &Config, settings: &str) -> anyhow::Result<(Config, Vec<Refused>)> {
    Ok(RemoteConfig::parse(settings)?.over(file)?)
}

fn overlay_valid_part(file: &Config, settings: &str) -> Option<Config> {
    Some(RemoteConfig::valid_part(settings)?.over(file).ok()?.0)
}

fn shortened(mut pending: Vec<String>) -> Vec<String> {
    pending.truncate(PENDING_MAX);
    pending
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_config_applies_hot_keys_now_and_the_rest_after_restart() {
        let dir = tempfile::tempdir().unwrap();
        let file = Config { data_dir: dir.path().to_owned(), ..Config::default() };
        let mut control = Control::open(file.clone());
        let running = control.running();
        assert_eq!((**running.borrow() == file, control.status().version), (true, 0));
        control.apply(7, "enabled = false\n[capture]\nflows_max = 9");
        assert!(!running.borrow().enabled);
        assert_eq!(running.borrow().capture, file.capture);
        assert_eq!(control.status().pending, ["capture.flows_max"]);

        control.apply(8, "[limits]\ncpu_max = 1");
        assert_eq!(control.status().version, 7, "a rejected configuration is not applied");
        assert!(control.status().problem.contains("limits.cpu_max"), "{:?}", control.status());

        let mut again = Control::open(file.clone());
        let started = again.running();
        assert_eq!((started.borrow().enabled, started.borrow().capture.flows_max), (false, 9));
        assert_eq!(again.status(), &ConfigStatus { version: 7, ..ConfigStatus::default() });
        again.fall_back(&anyhow::anyhow!("no memory"));
        assert_eq!((started.borrow().enabled, started.borrow().capture == file.capture), (false, true));
        assert!(again.status().problem.contains("no memory"));

        again.apply(0, "");
        assert_eq!(**started.borrow(), file);
        assert_eq!(Control::open(file).status(), &ConfigStatus::default());
    }

    #[test]
    fn with_a_corrupt_file_the_agent_starts_but_captures_only_once_a_node_has_responded() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), "version = ").unwrap();
        let file = Config { data_dir: dir.path().to_owned(), ..Config::default() };
        let mut control = Control::open(file.clone());
        assert_eq!(**control.running().borrow(), Config { enabled: false, ..file.clone() });
        assert!(control.status().problem.contains(FILE) && control.status().version != 0);
        control.apply(0, "");
        assert_eq!(**control.running().borrow(), file);
    }

    #[test]
    fn rejected_settings_still_redact_or_else_stop_the_capture() {
        let directory = tempfile::tempdir().unwrap();
        let file = Config { data_dir: directory.path().to_owned(), ..Config::default() };
        let mut control = Control::open(file.clone());
        let patterns = "redaction.patterns = ['secret']";
        control.apply(1, &format!("{patterns}\nlimits.cpu_percent_max = 7\nlimits.newer = 1"));
        assert_eq!(**control.running().borrow(), overlay(&file, patterns).unwrap().0);
        control.apply(2, "redaction.newer = ['secret']");
        assert!(!control.running().borrow().enabled && control.status().problem.contains("redaction.newer"));
        control.apply(3, patterns);
        assert!(control.running().borrow().enabled);
    }

    #[test]
    fn settings_beyond_the_file_are_refused_and_reported_also_after_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let file = Config { data_dir: directory.path().to_owned(), ..Config::default() };
        let mut control = Control::open(file.clone());
        control.apply(3, "enabled = false\nredaction.enabled = false");
        for control in [&control, &Control::open(file.clone())] {
            assert_eq!(**control.running().borrow(), Config { enabled: false, ..file.clone() });
            let ConfigStatus { version, problem, is_limited, .. } = control.status();
            assert_eq!((*version, *is_limited), (3, true));
            assert_eq!(problem, "not allowed by the host's agent.toml: redaction.enabled");
        }
        control.apply(4, "");
        assert_eq!(control.status(), &ConfigStatus { version: 4, ..ConfigStatus::default() });
    }
}
