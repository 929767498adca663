//! A member's files: its settings in the configuration directory, and its certificates and secrets in a
//! subdirectory that is named after its role.
//!
//! The service's user owns that subdirectory, because renewals replace files in it.

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf, absolute},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use metaflow_files::{PRIVATE, PUBLIC, replace};
use toml::{Table, Value};

use crate::authority::{Role, certificates, read};
use crate::protocol::Node;

/// Where the packages' services read their settings.
pub const DEFAULT_DIRECTORY: &str = "/etc/metaflow";
pub const CA: &str = "ca.crt";
pub const CA_KEY: &str = "ca.key";
pub const CERTIFICATE: &str = "tls.crt";
pub const KEY: &str = "tls.key";
/// The HTTP addresses of the nodes that are asked for renewals, one per line.
pub(crate) const NODES: &str = "nodes";

/// The files of one role on this machine.
#[derive(Debug)]
pub struct Files {
    directory: PathBuf,
    role: Role,
}

impl Files {
    /// Fails before anything is requested if the directory cannot be written.
    pub fn create(directory: &Path, role: Role) -> Result<Self> {
        let files = Self { directory: absolute(directory)?, role };
        let own = files.own("");
        let created = fs::create_dir_all(directory)
            .and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(&own));
        created.with_context(|| format!("failed to create {}: run this as root", own.display()))?;
        Ok(files)
    }

    /// A file in the role's subdirectory.
    pub fn own(&self, name: &str) -> PathBuf {
        self.directory.join(self.role.name()).join(name)
    }

    /// A file in the configuration directory.
    pub fn shared(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// An own file as the value of a setting.
    pub fn setting(&self, name: &str) -> String {
        self.own(name).display().to_string()
    }

    /// Whether [`Self::finish`] has run for this role.
    pub fn has_joined(&self) -> bool {
        self.own(NODES).exists()
    }

    /// Like [`Self::has_joined`], but fails if that was another cluster. While a cluster replaces its CA, the
    /// old and the new list of CAs have one in common.
    pub fn is_member_of(&self, ca: &str) -> Result<bool> {
        ensure!(
            !self.has_joined() || certificates(&read(&self.own(CA))?).any(|known| ca.contains(&known)),
            "this {} belongs to another cluster: delete {} to leave that one",
            self.role.name(),
            self.own("").display(),
        );
        Ok(self.has_joined())
    }

    pub fn write(&self, name: &str, text: &str) -> Result<()> {
        Ok(replace(&self.own(name), text, PRIVATE)?)
    }

    pub fn write_identity(&self, ca: &str, key: &str, certificate: &str) -> Result<()> {
        [(CA, ca), (KEY, key), (CERTIFICATE, certificate)].iter().try_for_each(|it| self.write(it.0, it.1))
    }

    /// The current contents of a TOML file in the configuration directory.
    pub fn settings(&self, name: &str) -> Result<Table> {
        let file = self.shared(name);
        let text = if file.exists() { read(&file)? } else { String::new() };
        text.parse().with_context(|| format!("{} is not valid TOML", file.display()))
    }

    /// Replaces a file in the configuration directory. Comments are lost, so the old one is kept beside it.
    pub fn write_settings(&self, name: &str, text: &str) -> Result<()> {
        let (file, old) = (self.shared(name), self.shared(&format!("{name}.before-join")));
        if file.exists() {
            fs::copy(&file, &old).with_context(|| format!("failed to write {}", old.display()))?;
        }
        Ok(replace(&file, text, PUBLIC)?)
    }

    /// Completes the join, and starts the packaged service if there is one. Returns what to tell the user.
    pub fn finish(&self, nodes: &[Node], command: &str) -> Result<String> {
        self.write(NODES, &addresses(nodes))?;
        let unit = format!("metaflow-{}", self.role.name());
        let user = if self.role == Role::Agent { "metaflow-agent" } else { "metaflow" };
        let is_packaged = self.directory == Path::new(DEFAULT_DIRECTORY) && run("id", &[user]).is_ok();
        if is_packaged {
            run("chown", &["-R", &format!("{user}:"), &self.setting("")])?;
        }
        if !is_packaged || !Path::new("/run/systemd/system").exists() {
            return Ok(format!("Start it with:\n\n    {command}\n"));
        }
        run("systemctl", &["enable", &unit]).and_then(|()| run("systemctl", &["restart", &unit]))?;
        Ok(format!("{unit}.service has been started.\n"))
    }
}

/// Adds settings to those of a file. Tables are merged, and other values replaced.
pub fn merge(settings: &mut Table, new: Table) {
    for (key, value) in new {
        match (settings.get_mut(&key), value) {
            (Some(Value::Table(old)), Value::Table(new)) => merge(old, new),
            (_, value) => drop(settings.insert(key, value)),
        }
    }
}

pub(crate) fn addresses(nodes: &[Node]) -> String {
    nodes.iter().map(|node| format!("{}\n", node.http)).collect()
}

fn run(program: &str, arguments: &[&str]) -> Result<()> {
    let line = format!("{program} {}", arguments.join(" "));
    let output = Command::new(program).args(arguments).output();
    let output = output.with_context(|| format!("failed to run `{line}`"))?;
    ensure!(output.status.success(), "`{line}` failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
