//! The current groups, watched by the code that sends configuration to agents.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::watch;

use super::{Change, GroupError, Groups, Plan, plan};
use crate::local_state::{self, Disk};
use crate::metadata::dictionary::NodeId;
use crate::metadata::replicated_settings::{self, ReplicatedSetting, ReplicatedSettings};

/// Handle to the groups. Clones share the same state.
#[derive(Clone)]
pub struct Registry {
    documents: ReplicatedSettings,
    current: Arc<watch::Sender<Arc<Groups>>>,
    /// Serializes refreshes, so that a stale snapshot cannot be published last.
    refresh_lock: Arc<Mutex<()>>,
}

impl Registry {
    /// Loads the groups. Blocks on disk I/O.
    pub fn open(disk: Disk, own: NodeId) -> Result<Self, local_state::Error> {
        let documents = ReplicatedSettings::open(disk, own)?;
        let (current, _) = watch::channel(Arc::new(documents.read(Groups::new)));
        Ok(Self { documents, current: Arc::new(current), refresh_lock: Arc::default() })
    }

    pub fn groups(&self) -> Arc<Groups> {
        Arc::clone(&self.current.borrow())
    }

    /// Subscribes to the current groups and all later changes.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Groups>> {
        self.current.subscribe()
    }

    /// The underlying replicated settings.
    pub fn documents(&self) -> &ReplicatedSettings {
        &self.documents
    }

    /// Plans and applies a change. Blocks on disk I/O. Also returns the settings to send to other nodes.
    pub fn change(&self, change: &Change, now: u32) -> Result<(Plan, Vec<ReplicatedSetting>), GroupError> {
        let mut planned = Plan::default();
        let written = self.documents.update(|kept| {
            planned = plan(&Groups::new(kept), change, now)?;
            Ok::<_, GroupError>(planned.writes.clone())
        })?;
        self.refresh();
        Ok((planned, written))
    }

    /// The groups as they would be after a change.
    pub fn preview(&self, change: &Change, now: u32) -> Result<(Plan, Groups), GroupError> {
        self.documents.read(|kept| {
            let planned = plan(&Groups::new(kept), change, now)?;
            let mut after = kept.clone();
            for (key, body) in &planned.writes {
                let stamp = replicated_settings::Stamp { counter: 0, node: 0 };
                after.insert(key.clone(), ReplicatedSetting { key: key.clone(), stamp, body: body.clone() });
            }
            Ok((planned, Groups::new(&after)))
        })
    }

    /// Merges another node's settings. Blocks on disk I/O.
    pub fn merge(&self, documents: Vec<ReplicatedSetting>) -> Result<usize, replicated_settings::Error> {
        let learned = self.documents.merge(documents)?;
        if learned > 0 {
            self.refresh();
        }
        Ok(learned)
    }

    fn refresh(&self) {
        let _one = self.refresh_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.current.send_replace(Arc::new(self.documents.read(Groups::new)));
    }
}
