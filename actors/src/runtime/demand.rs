//! Signals to the writer that somebody is waiting for the rows that it buffers.

use std::collections::BTreeMap;

use tokio::sync::watch;

/// The number of waiting senders by table number, for the tables that have any.
pub(crate) type Senders = BTreeMap<u32, usize>;

/// The signal. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Demand {
    is_draining: watch::Sender<bool>,
    senders: watch::Sender<Senders>,
}

/// A sender that waits for its rows to be committed, until this is dropped.
#[derive(Debug)]
pub struct WaitingSender {
    senders: watch::Sender<Senders>,
    table: u32,
}

impl Drop for WaitingSender {
    fn drop(&mut self) {
        self.senders.send_if_modified(|senders| {
            senders.entry(self.table).and_modify(|count| *count -= 1);
            senders.get(&self.table) == Some(&0) && senders.remove(&self.table).is_some()
        });
    }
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

    /// Shortens the buffering of the table with this number, because a request stays open until its rows are
    /// committed.
    pub fn wait_for(&self, table: u32) -> WaitingSender {
        self.senders
            .send_if_modified(|senders| *senders.entry(table).and_modify(|it| *it += 1).or_insert(1) == 1);
        WaitingSender { senders: self.senders.clone(), table }
    }

    /// Changes when a table gets its first waiting sender or loses its last.
    pub(crate) fn senders(&self) -> watch::Receiver<Senders> {
        self.senders.subscribe()
    }

    /// Changes with every request and drain. The value is whether the node is draining.
    pub(crate) fn subscribe(&self) -> watch::Receiver<bool> {
        self.is_draining.subscribe()
    }
}
