//! Shutdown signal handling.

use anyhow::Context as _;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// SIGTERM and SIGINT. Handlers are installed first, so that the node can also be stopped during startup.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// Canceled by a program that embeds the node in its own process.
    stop: CancellationToken,
}

impl Signals {
    pub(crate) fn listen(stop: CancellationToken) -> anyhow::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate()).context("failed to listen for SIGTERM")?,
            interrupt: signal(SignalKind::interrupt()).context("failed to listen for SIGINT")?,
            stop,
        })
    }

    /// Waits for a signal and returns its name.
    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            () = stopped(&mut self.stop) => "stop request",
        }
    }
}

/// Resolves once per stop request. The token is replaced so that one request does not count as a second
/// signal.
async fn stopped(stop: &mut CancellationToken) {
    stop.cancelled().await;
    *stop = CancellationToken::new();
}
