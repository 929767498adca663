//! Loads plugins from the host's files and from nodes, and reports those that are not running.
//!
//! The remote configuration lists modules by checksum. Heartbeats request the missing ones, one at a time.
//! They are cached in the data directory, so that they also run after a restart without a node.

use std::collections::{BTreeMap, HashMap};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::{fs, io, sync::Arc};

use anyhow::{Context as _, anyhow, ensure};
use metaflow_plugin_host::{MODULE_BYTES_MAX, PLUGINS_MAX, Sandbox, checksum};
use metaflow_protocols::catch_panic;
use metaflow_protocols::plugin::{self, Plugin};

use crate::config::{self, Config};

/// The cache in the agent's data directory.
pub(crate) const DIRECTORY: &str = "plugin-cache";

/// The plugins of the process. The default has none and ignores nodes.
#[derive(Default)]
pub struct Plugins {
    local: Vec<Arc<Plugin>>,
    remote: Vec<Remote>,
    /// `None` if modules from nodes do not apply, as in a replay.
    cache: Option<PathBuf>,
    /// The problems that have been logged.
    logged: BTreeMap<String, String>,
}

struct Remote {
    name: String,
    checksum: String,
    /// `None` until a node has sent the module.
    loaded: Option<Result<Arc<Plugin>, String>>,
    /// The previous version, which runs until then.
    replaced: Option<Arc<Plugin>>,
}

impl Plugins {
    /// Starts the plugins in the host's files. Fails if one is invalid.
    pub fn local(config: &config::Plugins) -> anyhow::Result<Self> {
        ensure!(config.files.len() <= PLUGINS_MAX, "at most {PLUGINS_MAX} plugins are supported");
        let mut plugins = Self::default();
        for path in &config.files {
            let loaded = read(path).map_err(|error| error.to_string()).and_then(|module| load(&module));
            let loaded = loaded.map_err(|error| anyhow!("cannot load plugin {}: {error}", path.display()))?;
            ensure!(!plugins.is_local(loaded.name()), "two plugins are named {}", loaded.name());
            tracing::info!(name = loaded.name(), path = %path.display(), "loaded plugin");
            plugins.local.push(loaded);
        }
        plugin::install(&plugins.local);
        Ok(plugins)
    }

    /// Also runs the modules from nodes.
    pub fn with_remote(mut self, config: &Config) -> Self {
        self.cache = Some(config.data_dir.join(DIRECTORY));
        self.configure(&config.plugins);
        self
    }

    /// Starts and stops modules from nodes. Unchanged ones keep running, or stay disabled.
    pub fn configure(&mut self, config: &config::Plugins) {
        let Some(cache) = &self.cache else { return };
        let mut before = std::mem::take(&mut self.remote);
        let wanted: Vec<_> = config.modules().filter(|(name, _)| !self.is_local(name)).collect();
        for (name, sum) in wanted.into_iter().take(PLUGINS_MAX) {
            let old = before.iter().position(|old| old.name == name).map(|at| before.swap_remove(at));
            let mut remote = match old {
                Some(old) if old.checksum == sum => old,
                old => {
                    let replaced = old.and_then(|old| old.running().cloned());
                    Remote { name: name.to_owned(), checksum: sum.to_owned(), loaded: None, replaced }
                }
            };
            if self.local.len() + self.remote.len() >= PLUGINS_MAX {
                remote.loaded = Some(Err(format!("the agent already runs {PLUGINS_MAX} plugins")));
            } else if remote.loaded.is_none()
                && let Some(module) = read(&cache.join(sum)).ok().filter(|module| checksum(module) == sum)
            {
                remote.start(&module);
            }
            self.remote.push(remote);
        }
        for old in before {
            tracing::info!(name = old.name, "removed plugin");
        }
        for entry in fs::read_dir(cache).into_iter().flatten().flatten() {
            if self.remote.iter().all(|remote| entry.file_name() != *remote.checksum)
                && let Err(error) = fs::remove_file(entry.path())
            {
                tracing::warn!(%error, path = %entry.path().display(), "failed to delete a cached plugin");
            }
        }
        self.install();
    }

    /// The checksum of a module to request from the node.
    pub fn missing(&self) -> Option<&str> {
        self.remote.iter().find(|remote| remote.loaded.is_none()).map(|remote| remote.checksum.as_str())
    }

    /// Starts a module from the node, if its checksum is that of a missing one.
    pub fn receive(&mut self, module: &[u8]) {
        let sum = checksum(module);
        let is_requested = |remote: &&mut Remote| remote.checksum == sum && remote.loaded.is_none();
        let (Some(cache), Some(remote)) = (&self.cache, self.remote.iter_mut().find(is_requested)) else {
            return tracing::warn!(checksum = sum, "ignoring a plugin with an unexpected checksum");
        };
        remote.start(module);
        // A partial file fails the checksum, and is requested again.
        let saved = fs::create_dir_all(cache).and_then(|()| fs::write(cache.join(&sum), module));
        if let Err(error) = saved {
            tracing::warn!(%error, name = remote.name, "failed to cache a plugin");
        }
        self.install();
    }

    /// Why plugins are not running, by name. Logs new failures.
    pub fn problems(&mut self) -> HashMap<String, String> {
        let disabled = |plugin: &Plugin| plugin.failure().map(|failure| format!("disabled: {failure}"));
        let local =
            self.local.iter().filter_map(|plugin| Some((plugin.name().to_owned(), disabled(plugin)?)));
        let remote = self.remote.iter().filter_map(|remote| {
            let problem = match remote.loaded.as_ref()? {
                Ok(plugin) => disabled(plugin)?,
                Err(error) => format!("not loaded: {error}"),
            };
            Some((remote.name.clone(), problem))
        });
        let failures: BTreeMap<_, _> = local.chain(remote).collect();
        for (name, problem) in failures.iter().filter(|(name, _)| !self.logged.contains_key(*name)) {
            tracing::error!(name, problem, "a plugin is not running");
        }
        self.logged.clone_from(&failures);
        let missing = self.remote.iter().filter(|remote| remote.loaded.is_none());
        let missing = missing.map(|remote| (remote.name.clone(), "waiting for the module".to_owned()));
        missing.chain(failures).collect()
    }

    /// Fails if a plugin from the host's files has been disabled.
    pub fn checker(&self) -> impl FnOnce() -> anyhow::Result<()> + use<> {
        let local = self.local.clone();
        move || {
            let failed = local.iter().find_map(|plugin| Some((plugin.name(), plugin.failure()?)));
            failed.map_or(Ok(()), |(name, failure)| {
                Err(anyhow!("{failure}")).with_context(|| format!("plugin {name} was disabled"))
            })
        }
    }

    fn is_local(&self, name: &str) -> bool {
        self.local.iter().any(|plugin| plugin.name() == name)
    }

    fn install(&self) {
        let all = self.local.iter().chain(self.remote.iter().filter_map(Remote::running));
        plugin::install(&all.cloned().collect::<Vec<_>>());
    }
}

impl Remote {
    fn start(&mut self, module: &[u8]) {
        let loaded = load(module);
        if loaded.is_ok() {
            tracing::info!(name = self.name, checksum = self.checksum, "loaded plugin");
        }
        (self.loaded, self.replaced) = (Some(loaded), None);
    }

    fn running(&self) -> Option<&Arc<Plugin>> {
        self.loaded.as_ref().map_or(self.replaced.as_ref(), |loaded| loaded.as_ref().ok())
    }
}

fn load(module: &[u8]) -> Result<Arc<Plugin>, String> {
    let load = || Plugin::new(Sandbox::load(module).map_err(|error| error.to_string())?.into_guest());
    catch_panic(load).unwrap_or_else(|| Err("the WebAssembly runtime panicked".to_owned()))
}

/// Reads just enough of a file to tell that it is too large.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut module = Vec::new();
    fs::File::open(path)?.take(MODULE_BYTES_MAX as u64 + 1).read_to_end(&mut module)?;
    Ok(module)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARS: &[u8] = include_bytes!("../../plugins/modules/tars.wasm");

    fn names(plugins: &Plugins) -> Vec<&str> {
        plugins.remote.iter().filter_map(Remote::running).map(|plugin| plugin.name()).collect()
    }

    #[test]
    fn modules_from_nodes_are_verified_cached_replaced_and_removed() {
        let directory = tempfile::tempdir().unwrap();
        let mut config = Config { data_dir: directory.path().to_owned(), ..Config::default() };
        config.plugins.modules = vec![format!("Tars@{}", checksum(TARS))];
        let mut plugins = Plugins::default().with_remote(&config);
        plugins.receive(&TARS[1..]);
        assert_eq!(plugins.missing(), Some(&*checksum(TARS)));
        assert_eq!(plugins.problems()["Tars"], "waiting for the module");
        plugins.receive(TARS);
        assert!(plugins.missing().is_none() && plugins.problems().is_empty());

        let mut restarted = Plugins::default().with_remote(&config);
        assert_eq!(names(&restarted), ["Tars"]);
        config.plugins.modules = vec![format!("Tars@{}", checksum(b"broken"))];
        restarted.configure(&config.plugins);
        assert_eq!(names(&restarted), ["Tars"], "the old version runs until the new one arrives");
        restarted.receive(b"broken");
        assert!(restarted.problems()["Tars"].starts_with("not loaded: not a valid WebAssembly module"));

        restarted.configure(&config::Plugins::default());
        assert!(restarted.problems().is_empty() && names(&restarted).is_empty());
        assert_eq!(fs::read_dir(directory.path().join(DIRECTORY)).unwrap().count(), 0);
    }

    #[test]
    fn only_bundled_protocols_run_without_the_hosts_consent() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../plugins/modules");
        let sum = |name| checksum(&fs::read(directory.join(format!("{name}.wasm"))).unwrap());
        let names = ["example", "brpc", "openwire", "sofarpc", "someip", "tars", "zmtp"];
        let modules = names.map(|name| format!("{name}@{}", sum(name)));
        let remote = config::RemoteConfig::parse(&format!("plugins.modules = {modules:?}")).unwrap();
        let check = |host: &str, expected: &[String]| {
            let (config, _) = remote.over(&Config::parse(host).unwrap()).unwrap();
            assert_eq!(config.plugins.modules, expected, "{host}");
        };
        check("", &modules[1..]);
        check("plugins.allow_remote = []", &[]);
        check("plugins.allow_remote = ['any']", &modules);
        check(&format!("plugins.allow_remote = ['{}']", sum("example")), &modules[..1]);
    }

    #[test]
    fn an_invalid_local_module_is_an_error() {
        let config = config::Plugins { files: vec!["/dev/zero".into()], ..Default::default() };
        let error = Plugins::local(&config).err().unwrap().to_string();
        assert!(
            error.starts_with("cannot load plugin /dev/zero: the module is larger than 180 KiB"),
            "{error}"
        );
    }
}
