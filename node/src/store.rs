//! `metaflow store`: runs a ClickHouse server on this machine, to try out a cluster.
//!
//! It uses the same engine as a single node, but with a fixed port and password. Only this machine can reach
//! it. It has no replication and no other features for production; use real ClickHouse servers for that.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use metaflow_actors::store::embedded;
use tokio_util::sync::CancellationToken;

use crate::{ctl, node::Signals};

#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Folder for its data. It is created if it is missing.
    #[arg(long, value_name = "DIR", default_value = "metaflow-store")]
    data: PathBuf,
    /// Port of its HTTP interface, on 127.0.0.1.
    #[arg(long, default_value_t = 8123)]
    port: u16,
    /// Path of the engine, libchdb.so. Default: searched like store.library of a node.
    #[arg(long, value_name = "FILE")]
    library: Option<PathBuf>,
}

/// Runs the server until a signal ends it.
pub(crate) async fn run(Arguments { data, port, library }: Arguments) -> anyhow::Result<()> {
    let mut signals = Signals::listen(CancellationToken::new())?;
    let library = embedded::find_library(library.as_deref())?;
    let program = std::env::current_exe().context("failed to find the path of this program")?;
    let folder = std::path::absolute(&data).with_context(|| format!("--data {}", data.display()))?;
    let config =
        embedded::Config { port: Some(port), ..embedded::Config::new(program, library, folder.clone()) };
    let engine = tokio::select! {
        engine = embedded::Engine::start(config) => engine.context("failed to start the store")?,
        _ = signals.next() => return Ok(()),
    };
    warn_without_sandbox();
    ctl::print(&settings(&folder, port))?;
    signals.next().await;
    engine.stop().await;
    Ok(())
}

/// What it means that the embedded engine runs without its sandbox.
pub(crate) const NO_SANDBOX: &str = "Landlock is not available, so anyone with a password of the embedded \
    ClickHouse can read files and run programs as this user";
pub(crate) const NO_SANDBOX_ADVICE: &str =
    "use Linux 5.19 or later with Landlock enabled (lsm=landlock,...), and allow its system calls";

pub(crate) fn warn_without_sandbox() {
    if !crate::engine::sandbox::is_supported() {
        tracing::warn!(advice = NO_SANDBOX_ADVICE, "{NO_SANDBOX}");
    }
}

/// The lines for `node.toml` of each node that uses this server.
fn settings(folder: &Path, port: u16) -> String {
    format!(
        "# A ClickHouse server runs until Ctrl-C. Put this into node.toml of each node on this machine:\n\
         [store]\nmode = \"server\"\nurls = [\"http://127.0.0.1:{port}\"]\n\
         user = \"{}\"\npassword_file = {:?}\nquery_user = \"{}\"\nquery_password_file = {:?}\n",
        embedded::USER,
        embedded::password_file(folder),
        embedded::QUERY_USER,
        embedded::query_password_file(folder)
    )
}
