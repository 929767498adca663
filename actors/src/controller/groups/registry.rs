//! The current groups, watched by the code that sends configuration to agents.

use std::sync::Arc;

use tokio::sync::watch;

use super::{Change, GroupError, Groups, Plan, model, plan, plugins};
use crate::metadata::records::{Record, Records, revisions, settings};

/// Handle to the groups. Clones share the same state.
#[derive(Clone)]
pub struct Registry {
    records: Records,
    current: watch::Receiver<Arc<Groups>>,
}

impl Registry {
    /// Derives the groups from the settings, now and whenever they change.
    pub fn new(records: Records) -> Self {
        let (sender, current) = watch::channel(Arc::default());
        // A change wakes every agent's stream, so other settings must not cause one.
        let prefixes = &[model::GROUP_KEY, model::AGENT_KEY, plugins::KEY];
        records.observe_settings(prefixes, move |settings| {
            sender.send_replace(Arc::new(Groups::new(settings)));
        });
        Self { records, current }
    }

    pub fn groups(&self) -> Arc<Groups> {
        Arc::clone(&self.current.borrow())
    }

    /// Subscribes to the current groups and all later changes.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Groups>> {
        let mut current = self.current.clone();
        current.mark_unchanged();
        current
    }

    /// Plans and applies a change. Blocks on disk I/O. Also returns the records to send to other nodes.
    pub fn change(&self, change: &Change, now: u32) -> Result<(Plan, Vec<Record>), GroupError> {
        let mut planned = Plan::default();
        let written = self.records.update_settings(|kept| {
            planned = plan(&Groups::new(kept), change, now)?;
            let mut writes = planned.writes.clone();
            if let Some(write) = planned.writes.iter().find(|(key, _)| key.starts_with(model::GROUP_KEY)) {
                match change {
                    // The rollout's monitor makes this change.
                    Change::Stop { .. } => writes.push(revisions::amend(kept, write)),
                    _ => writes.extend(self.records.revise(kept, write, &mut planned.summary)),
                }
            }
            Ok::<_, GroupError>(writes)
        })?;
        Ok((planned, written))
    }

    /// What an operator must know about a group: overwritten changes, and settings that do not apply.
    pub fn problems(&self, name: &str) -> Vec<String> {
        let key = format!("{}{name}", model::GROUP_KEY);
        let overwritten = revisions::overwritten(&self.records.settings().borrow(), &key);
        overwritten.into_iter().chain(self.groups().invalid_settings(name)).collect()
    }

    /// The groups as they would be after a change.
    pub fn preview(&self, change: &Change, now: u32) -> Result<(Plan, Groups), GroupError> {
        let mut after = self.records.settings().borrow().clone();
        let planned = plan(&Groups::new(&after), change, now)?;
        settings::apply(&mut after, planned.writes.clone());
        Ok((planned, Groups::new(&after)))
    }
}
