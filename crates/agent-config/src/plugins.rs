//! The `[plugins]` section: WebAssembly modules from the host's files and from nodes.

use std::path::PathBuf;

use anyhow::ensure;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Plugins {
    /// Modules to load at startup. They take precedence over those from nodes with the same name.
    pub files: Vec<PathBuf>,
    /// Whether nodes may send modules. A plugin sees payloads, and can report parts of them.
    pub allow_remote: bool,
    /// The modules from nodes, as `NAME@SHA256`. Nodes maintain this list for `metaflow ctl plugin`.
    pub modules: Vec<String>,
}

impl Default for Plugins {
    fn default() -> Self {
        Self { files: Vec::new(), allow_remote: true, modules: Vec::new() }
    }
}

impl Plugins {
    /// The name and checksum of each module from nodes.
    pub fn modules(&self) -> impl Iterator<Item = (&str, &str)> {
        self.modules.iter().filter_map(|module| module.split_once('@'))
    }

    pub(crate) fn check(&self) -> anyhow::Result<()> {
        for module in &self.modules {
            // The checksum becomes a file name.
            let is_checksum =
                |text: &str| text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
            let is_valid = module.split_once('@').is_some_and(|(_, checksum)| is_checksum(checksum));
            ensure!(is_valid, "plugins.modules: {module:?} is not NAME@SHA256");
        }
        Ok(())
    }
}
