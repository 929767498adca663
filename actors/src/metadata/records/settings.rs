//! Settings: small operator-defined records that every node in every region holds, and also keeps in memory.
//!
//! A deleted setting leaves a tombstone, so that no node resurrects it. The meaning of a setting is defined
//! in `groups` and `overrides`.

use std::{
    collections::BTreeMap,
    sync::{Mutex, OnceLock},
};

use tokio::sync::watch;

use super::{Reach, Record, Records, Topic, is_valid, lock};
use crate::local_state;

/// All settings' bodies, by key.
pub type SettingsMap = BTreeMap<String, String>;

/// A key and its new body, or `None` to delete it.
pub type Write = (String, Option<String>);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("failed to persist the setting")]
    Disk(#[from] local_state::Error),
    #[error("{0:?} exceeds the size limit for a replicated setting")]
    TooLarge(String),
    #[error("the limit of {} replicated settings has been reached", Reach::Cluster.limits().1)]
    Full,
}

type Observer = Box<dyn Fn(&SettingsMap) + Send + Sync>;

#[derive(Default)]
pub(super) struct Settings {
    current: watch::Sender<SettingsMap>,
    observer: OnceLock<Observer>,
    /// Serializes local updates, so that each is planned on the result of the previous one.
    updating: Mutex<()>,
}

impl Settings {
    pub(super) fn apply(&self, records: Vec<Record>) {
        if records.is_empty() {
            return;
        }
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let writes =
            records.iter().map(|record| (text(&record.topic[1..]), record.body.as_deref().map(text)));
        self.current.send_modify(|settings| apply(settings, writes));
        if let Some(observer) = self.observer.get() {
            observer(&self.current.borrow());
        }
    }
}

/// Applies writes to a map of settings.
pub fn apply(settings: &mut SettingsMap, writes: impl IntoIterator<Item = Write>) {
    for (key, body) in writes {
        match body {
            Some(body) => settings.insert(key, body),
            None => settings.remove(&key),
        };
    }
}

impl Records {
    /// Subscribes to the current settings and all later changes.
    pub fn settings(&self) -> watch::Receiver<SettingsMap> {
        self.inner.settings.current.subscribe()
    }

    /// Calls `observer` now, and then with every change before the write returns. There is only one observer.
    pub fn observe_settings(&self, observer: impl Fn(&SettingsMap) + Send + Sync + 'static) {
        let _writing = lock(&self.inner.writing);
        observer(&self.inner.settings.current.borrow());
        self.inner.settings.observer.set(Box::new(observer)).ok();
    }

    /// Applies the writes that `plan` derives from the current settings. Blocks until they are durable.
    /// Returns the records to send to other nodes.
    pub fn update_settings<E: From<Error>>(
        &self,
        plan: impl FnOnce(&SettingsMap) -> Result<Vec<Write>, E>,
    ) -> Result<Vec<Record>, E> {
        let _updating = lock(&self.inner.settings.updating);
        let writes = plan(&self.inner.settings.current.borrow())?;
        let (counter, is_full) = (self.next_counter(), self.len(Reach::Cluster) >= Reach::Cluster.limits().1);
        let mut records = Vec::new();
        for (key, body) in writes {
            let record =
                self.record(Topic::Setting.named(key.as_bytes()), counter, body.map(String::into_bytes));
            if !is_valid(&record) {
                return Err(Error::TooLarge(key).into());
            }
            if is_full && self.read(&record.topic).map_err(Error::from)?.is_empty() {
                return Err(Error::Full.into());
            }
            records.push(record);
        }
        self.merge(records.clone()).map_err(Error::from)?;
        Ok(records)
    }
}
