//! `metaflow store`: runs a local ClickHouse server for trying out a cluster.
//!
//! It uses the same embedded engine as a single node, but with a fixed port and password, and is only
//! reachable from this machine. It has no replication or other production features; use real ClickHouse
//! servers in production.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use metaflow_actors::store::embedded;
use tokio_util::sync::CancellationToken;

use crate::cli::ctl;
use crate::server::{Signals, warn_without_sandbox};

#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Data directory. Created if missing.
    #[arg(long, value_name = "DIR", default_value = "metaflow-store")]
    data: PathBuf,
    /// HTTP port, on 127.0.0.1.
    #[arg(long, default_value_t = 8123)]
    port: u16,
    /// Path to the embedded engine, libchdb.so. By default, located in the same way as a node's
    /// store.library.
    #[arg(long, value_name = "FILE")]
    library: Option<PathBuf>,
}

/// Runs the server until it receives a signal.
pub(crate) async fn run(Arguments { data, port, library }: Arguments) -> anyhow::Result<()> {
    let mut signals = Signals::listen(CancellationToken::new())?;
    let library = embedded::find_library(library.as_deref())?;
    let program = std::env::current_exe().context("failed to locate the current executable")?;
    let dir = std::path::absolute(&data).with_context(|| format!("--data {}", data.display()))?;
    let config =
        embedded::Config { port: Some(port), ..embedded::Config::new(program, library, dir.clone()) };
    let engine = tokio::select! {
        engine = embedded::Engine::start(config) => engine.context("failed to start the store")?,
        _ = signals.next() => return Ok(()),
    };
    warn_without_sandbox();
    ctl::print(&config_snippet(&dir, port))?;
    signals.next().await;
    engine.stop().await;
    Ok(())
}

/// The `server.toml` snippet for nodes that use this server.
fn config_snippet(dir: &Path, port: u16) -> String {
    format!(
        "# A ClickHouse server runs until Ctrl-C. Put this into node.toml of each node on this machine:\n\
         [store]\nmode = \"server\"\nurls = [\"http://127.0.0.1:{port}\"]\n\
         user = \"{}\"\npassword_file = {:?}\nquery_user = \"{}\"\nquery_password_file = {:?}\n",
        embedded::USER,
        embedded::password_file(dir),
        embedded::QUERY_USER,
        embedded::query_password_file(dir)
    )
}
