//! The `[plugins]` section: WebAssembly modules from the host's files and from nodes.

use std::path::PathBuf;

use anyhow::ensure;
use serde::{Deserialize, Serialize};

const BUNDLED: &str = "bundled";
const ANY: &str = "any";

/// The output of `sha256sum` for the protocol plugins of this release.
const BUNDLED_CHECKSUMS: &str = include_str!("../../../plugins/modules/bundled.sha256");

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Plugins {
    /// Modules to load at startup. They take precedence over those from nodes with the same name.
    pub files: Vec<PathBuf>,
    /// The modules that nodes may send: `bundled`, `any`, or SHA-256 checksums. A plugin sees payloads, and
    /// can report parts of them.
    pub allow_remote: Vec<String>,
    /// The modules from nodes, as `NAME@SHA256`. Nodes maintain this list for `metaflow ctl plugin`.
    pub modules: Vec<String>,
}

impl Default for Plugins {
    fn default() -> Self {
        Self { files: Vec::new(), allow_remote: vec![BUNDLED.to_owned()], modules: Vec::new() }
    }
}

impl Plugins {
    /// The name and checksum of each module from nodes.
    pub fn modules(&self) -> impl Iterator<Item = (&str, &str)> {
        self.modules.iter().filter_map(|module| module.split_once('@'))
    }

    /// Whether the host accepts a module, given as `NAME@SHA256`, from a node.
    pub(crate) fn allows(&self, module: &str) -> bool {
        let Some((_, checksum)) = module.split_once('@') else { return false };
        self.allow_remote.iter().any(|allowed| match allowed.as_str() {
            ANY => true,
            BUNDLED => BUNDLED_CHECKSUMS.lines().any(|line| line.split(' ').next() == Some(checksum)),
            allowed => allowed.eq_ignore_ascii_case(checksum),
        })
    }

    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let is_checksum = |text: &str| text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        for allowed in &self.allow_remote {
            ensure!(
                [BUNDLED, ANY].contains(&allowed.as_str()) || is_checksum(allowed),
                "plugins.allow_remote: {allowed:?} is not {BUNDLED:?}, {ANY:?} or a SHA-256 checksum"
            );
        }
        for module in &self.modules {
            // The checksum becomes a file name.
            let is_valid = module.split_once('@').is_some_and(|(_, checksum)| is_checksum(checksum));
            ensure!(is_valid, "plugins.modules: {module:?} is not NAME@SHA256");
        }
        Ok(())
    }
}
