//! The process of the embedded engine, which the hidden verb `store-engine` runs.
//!
//! It serves ClickHouse from a shared library until its standard input closes. The node holds the other end
//! of that pipe, so the engine always ends when its node stops or dies. The node's supervisor writes the
//! configuration, chooses ports, users and limits, and restarts the engine after a crash.

// The path is given because the tests of `actors` include this file from another folder.
#[path = "engine/library.rs"]
mod library;
#[path = "engine/sandbox.rs"]
pub(crate) mod sandbox;

use std::{
    fs::{File, TryLockError},
    io::Read,
    path::PathBuf,
    time::Duration,
};

use anyhow::Context;

/// Exit code if another engine uses the folder. That one may be about to end, so the supervisor tries again.
pub(crate) const FOLDER_IN_USE: u8 = 75;

/// After the node has ended, the engine has this much time to close its tables. Then the process ends anyway.
/// The data is safe either way.
const CLOSE_WITHIN: Duration = Duration::from_secs(10);

/// Arguments from the supervisor. It has written `config.xml` and `users.xml` into the data folder.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Path of libchdb.so
    #[arg(long)]
    pub(crate) library: PathBuf,
    /// Folder with configuration, lock and tables.
    #[arg(long)]
    pub(crate) data: PathBuf,
    #[arg(long)]
    pub(crate) http_port: u16,
}

/// Runs the engine until standard input closes. Returns the exit code.
pub(crate) fn run(arguments: Arguments) -> anyhow::Result<u8> {
    let Arguments { library, data, http_port } = arguments;
    let lock_path = data.join("engine.lock");
    let lock = File::create(&lock_path).with_context(|| format!("failed to open {}", lock_path.display()))?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Ok(FOLDER_IN_USE),
        Err(TryLockError::Error(error)) => {
            return Err(error).with_context(|| format!("failed to lock {}", lock_path.display()));
        }
    }
    // The engine itself waits for the end of standard input. This thread waits, too, and ends the process if
    // the engine hangs.
    std::thread::Builder::new()
        .name("lifeline".to_owned())
        .spawn(end_with_the_node)
        .context("failed to watch the node")?;
    let start = data.join("start.sql");
    std::fs::write(&start, "SYSTEM START LISTEN HTTP")
        .and_then(|()| std::fs::create_dir_all(data.join("log")))
        .with_context(|| format!("failed to write to {}", data.display()))?;
    let engine_arguments = [
        "metaflow-engine".to_owned(),
        // Set here, because the engine's default would override the configuration file.
        "--log-level=warning".to_owned(),
        format!("--config-file={}", data.join("config.xml").display()),
        format!("--path={}", data.join("data").display()),
        "--listen_host=127.0.0.1".to_owned(),
        format!("--http_port={http_port}"),
        // The engine serves while it waits for the end of the second file.
        "--queries-file".to_owned(),
        start.display().to_string(),
        "/proc/self/fd/0".to_owned(),
    ];
    let library = library::load(&library)?;
    if sandbox::is_supported() {
        sandbox::enter(&data, http_port).context("failed to sandbox the engine")?;
    }
    library::serve(library, &engine_arguments)?;
    drop(lock);
    Ok(0)
}

fn end_with_the_node() {
    let mut byte = [0];
    // The node never writes anything, so this loop ends when the node does.
    while std::io::stdin().read(&mut byte).is_ok_and(|length| length > 0) {}
    let (_never, closed) = std::sync::mpsc::sync_channel::<()>(0);
    if closed.recv_timeout(CLOSE_WITHIN).is_err() {
        std::process::abort();
    }
}
