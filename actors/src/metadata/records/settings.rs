//! Settings: small operator-defined records that every node in every region holds, and also keeps in memory.
//!
//! A deleted setting leaves a tombstone, so that no node resurrects it. The meaning of a setting is defined
//! in `groups`, `overrides` and `crates/alerts`.

use std::{
    collections::BTreeMap,
    sync::{Mutex, OnceLock},
};

use tokio::sync::watch;

use super::{Reach, Record, Records, Topic, is_valid, lock};
use crate::local_state;

/// The records that only tokens and logouts may use, so that a full node can still revoke access.
const ACCESS_RESERVE: usize = 50_000;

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
    #[error(
        "the limit of {} replicated settings has been reached",
        Reach::Cluster.limits().1 - ACCESS_RESERVE
    )]
    Full,
}

type Observer = Box<dyn Fn(&SettingsMap) + Send + Sync>;

#[derive(Default)]
pub(super) struct Settings {
    current: watch::Sender<SettingsMap>,
    /// With the prefixes of the keys that it observes.
    observer: OnceLock<(&'static [&'static str], Observer)>,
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
        let has_prefix =
            |prefix: &&str| records.iter().any(|it| it.topic[1..].starts_with(prefix.as_bytes()));
        if let Some((prefixes, observer)) = self.observer.get()
            && prefixes.iter().any(has_prefix)
        {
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

    /// Calls `observer` now, and then before every write to a key with one of the `prefixes` returns. There
    /// is only one observer.
    pub fn observe_settings(
        &self,
        prefixes: &'static [&'static str],
        observer: impl Fn(&SettingsMap) + Send + Sync + 'static,
    ) {
        let _writing = lock(&self.inner.writing);
        observer(&self.inner.settings.current.borrow());
        self.inner.settings.observer.set((prefixes, Box::new(observer))).ok();
    }

    /// Deletes a setting if it has this body. Unlike an update, this loses to any later write by the
    /// setting's author, even one that has not arrived yet. Returns the records to send to other nodes.
    pub fn retire_setting(&self, key: &str, body: &str) -> Result<Vec<Record>, Error> {
        let mut records = self.read(&Topic::Setting.named(key.as_bytes()))?;
        records.retain(|record| record.body.as_deref() == Some(body.as_bytes()));
        let tombstone = |record: Record| self.record(record.topic, record.counter + 1, None);
        let tombstones: Vec<_> = records.into_iter().map(tombstone).collect();
        self.merge(tombstones.clone())?;
        Ok(tombstones)
    }

    /// Applies the writes that `plan` derives from the current settings. Blocks until they are durable.
    /// Returns the records to send to other nodes.
    pub fn update_settings<E: From<Error>>(
        &self,
        plan: impl FnOnce(&SettingsMap) -> Result<Vec<Write>, E>,
    ) -> Result<Vec<Record>, E> {
        self.update_up_to(Reach::Cluster.limits().1 - ACCESS_RESERVE, plan)
    }

    /// Like [`Self::update_settings`], for tokens and logouts.
    pub fn update_access_settings<E: From<Error>>(
        &self,
        plan: impl FnOnce(&SettingsMap) -> Result<Vec<Write>, E>,
    ) -> Result<Vec<Record>, E> {
        self.update_up_to(Reach::Cluster.limits().1, plan)
    }

    fn update_up_to<E: From<Error>>(
        &self,
        records_max: usize,
        plan: impl FnOnce(&SettingsMap) -> Result<Vec<Write>, E>,
    ) -> Result<Vec<Record>, E> {
        let _updating = lock(&self.inner.settings.updating);
        let writes = plan(&self.inner.settings.current.borrow())?;
        let (counter, is_full) = (self.next_counter(), self.limited_len(Reach::Cluster) >= records_max);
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
