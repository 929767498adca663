//! Signals to the writer that somebody is waiting for the rows that it buffers.

use tokio::sync::watch;

/// The signal. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Demand {
    is_draining: watch::Sender<bool>,
}

impl Demand {
    /// Ends the buffering of the rows that the writer has now. This never causes more than one insert per
    /// table and [`age_min`](crate::writer::Config::age_min), however often it is called.
    pub fn request(&self) {
        self.is_draining.send_modify(|_| {});
    }

    /// Ends the buffering of all further rows, because the node is stopping.
    pub fn drain(&self) {
        self.is_draining.send_replace(true);
    }

    /// Changes with every call. The value is whether the node is draining.
    pub(crate) fn subscribe(&self) -> watch::Receiver<bool> {
        self.is_draining.subscribe()
    }
}
