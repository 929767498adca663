//! Keeps the record of lost data in the replicated settings, since a store cannot keep that of its own loss.
//!
//! Several nodes may notice the same loss, some of them days later. They derive the same ID for it, and the
//! acknowledgment is a setting of its own, so that a late report does not undo it. It brings no rows back,
//! so results that reach into a lost range stay partial.

use std::ops::Range;

use metaflow_actors::metadata::placement::string_hash;
use metaflow_actors::metadata::records::settings::{self, SettingsMap, Write};
use metaflow_api::agents::MissingNode;
use metaflow_api::losses::{Loss, LossKind};
use metaflow_query::{format_time, rollup::Retained};

use super::fleet::Fleet;
use crate::clock;
use crate::monitoring::events::Kind;

const LOSS_PREFIX: &str = "loss/";
const ACKNOWLEDGED_PREFIX: &str = "loss-acknowledged/";
/// A node on a disk that is wiped at every start must not fill the settings.
const LOSSES_MAX: usize = 100;

#[derive(Debug, thiserror::Error)]
pub(crate) enum LossError {
    #[error("no loss has the ID {0:?}: see metaflow ctl loss list")]
    Unknown(String),
    #[error(transparent)]
    Settings(#[from] settings::Error),
    #[error("failed to change the record of losses: {0}")]
    Failed(String),
}

/// The loss of the rows of these Unix seconds. All nodes that notice it must have the same `identity`.
pub(crate) fn of_rows(kind: LossKind, identity: &str, cause: &str, seconds: Range<u32>) -> Loss {
    let id = format!("{}-{:08x}", kind.name(), string_hash(0, identity) as u32);
    let utc = |second: u32| format_time(i64::from(second) * 1_000_000, None).unwrap_or_default();
    let range = match seconds {
        Range { start: 0, end } => format!("before {}", utc(end)),
        Range { start, end } => format!("from {} to {}", utc(start), utc(end)),
    };
    let description = format!("{cause}: rows {range} UTC are missing");
    let (time, start, end) = (clock::seconds(), Some(seconds.start), Some(seconds.end));
    Loss { id, kind, time, start, end, description, is_acknowledged: false }
}

impl Fleet {
    /// The recorded losses, oldest first.
    pub(crate) fn losses(&self) -> Vec<Loss> {
        list(&self.dictionary.records().settings().borrow())
    }

    /// The losses that no operator has acknowledged.
    pub(crate) fn open_losses(&self) -> impl Iterator<Item = Loss> {
        self.losses().into_iter().filter(|loss| !loss.is_acknowledged)
    }

    /// Why a result that has read these times lacks rows for good, if it does.
    pub(crate) fn lost_rows(&self, read: &Retained) -> Option<String> {
        affecting(&self.losses(), read)
    }

    /// Logs a loss, and records it unless its ID is known.
    pub(crate) async fn report_loss(&self, loss: Loss) -> Result<(), LossError> {
        tracing::error!(id = loss.id, "{}", loss.description);
        let kind = if loss.kind == LossKind::Wal { Kind::Wal } else { Kind::Store };
        self.events.record(kind, loss.id.as_str(), loss.description.clone());
        self.change_losses(move |kept| plan_record(kept, &loss)).await.map(drop)
    }

    /// Returns the nodes that could not be reached; they learn of it later.
    pub(crate) async fn acknowledge_loss(&self, id: String) -> Result<Vec<MissingNode>, LossError> {
        self.change_losses(move |kept| plan_acknowledge(kept, id)).await
    }

    async fn change_losses(
        &self,
        plan: impl FnOnce(&SettingsMap) -> Result<Vec<Write>, LossError> + Send + 'static,
    ) -> Result<Vec<MissingNode>, LossError> {
        let records = self.dictionary.records().clone();
        let written = tokio::task::spawn_blocking(move || records.update_settings(plan)).await;
        let written = written.map_err(|error| LossError::Failed(error.to_string()))??;
        Ok(self.peers.broadcast(written).await)
    }
}

fn list(settings: &SettingsMap) -> Vec<Loss> {
    let bodies = settings.range(LOSS_PREFIX.to_owned()..).take_while(|(key, _)| key.starts_with(LOSS_PREFIX));
    // A later release may record other kinds.
    let mut losses: Vec<Loss> = bodies.filter_map(|(_, body)| serde_json::from_str(body).ok()).collect();
    for loss in &mut losses {
        loss.is_acknowledged = settings.contains_key(&format!("{ACKNOWLEDGED_PREFIX}{}", loss.id));
    }
    losses.sort_by_key(|loss| loss.time);
    losses
}

fn affecting(losses: &[Loss], Retained { raw, rollups }: &Retained) -> Option<String> {
    let is_read = |loss: &&Loss| {
        let Some((start, end)) = loss.start.zip(loss.end) else { return false };
        let mut reads = raw.iter().chain(rollups.iter().filter(|_| loss.kind != LossKind::Shard));
        reads.any(|read| read.start < i64::from(end) && read.end > i64::from(start))
    };
    let found = Vec::from_iter(losses.iter().filter(is_read));
    let Loss { description, .. } = found.last()?;
    Some(match found.len() - 1 {
        0 => description.clone(),
        more => format!("{description}, and there are {more} more losses in metaflow ctl loss list"),
    })
}

fn plan_record(kept: &SettingsMap, loss: &Loss) -> Result<Vec<Write>, LossError> {
    let key = format!("{LOSS_PREFIX}{}", loss.id);
    if kept.contains_key(&key) {
        return Ok(Vec::new());
    }
    let body = serde_json::to_string(loss).map_err(|error| LossError::Failed(error.to_string()))?;
    let mut known = list(kept);
    // Those that matter least come first.
    known.sort_by_key(|it| (!it.is_acknowledged, it.kind != loss.kind));
    let forgotten = known.iter().take((known.len() + 1).saturating_sub(LOSSES_MAX));
    let keys =
        forgotten.flat_map(|it| [LOSS_PREFIX, ACKNOWLEDGED_PREFIX].map(|key| format!("{key}{}", it.id)));
    let deletions = keys.filter(|key| kept.contains_key(key)).map(|key| (key, None));
    Ok(deletions.chain([(key, Some(body))]).collect())
}

fn plan_acknowledge(kept: &SettingsMap, id: String) -> Result<Vec<Write>, LossError> {
    if !kept.contains_key(&format!("{LOSS_PREFIX}{id}")) {
        return Err(LossError::Unknown(id));
    }
    Ok(vec![(format!("{ACKNOWLEDGED_PREFIX}{id}"), Some("true".to_owned()))])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loss(kind: LossKind, time: u32) -> Loss {
        Loss { id: format!("id{time}"), time, ..of_rows(kind, "", "it broke", 60..120) }
    }

    #[test]
    fn a_result_is_partial_if_it_reads_a_lost_range_also_after_the_acknowledgment() {
        let check = |kind, raw, rollups| {
            affecting(&[Loss { is_acknowledged: true, ..loss(kind, 1) }], &Retained { raw, rollups })
        };
        let note = "it broke: rows from 1970-01-01 00:01:00 to 1970-01-01 00:02:00 UTC are missing";
        assert_eq!(check(LossKind::Store, None, Some(0..61)).as_deref(), Some(note));
        assert_eq!(check(LossKind::Shard, Some(119..200), None).as_deref(), Some(note));
        assert_eq!(check(LossKind::Store, Some(120..200), Some(0..60)), None);
        assert_eq!(check(LossKind::Shard, None, Some(0..200)), None);
    }

    #[test]
    fn a_loss_that_was_recorded_without_a_range_is_still_listed() {
        let body = r#"{"id":"a","kind":"store","time":1,"description":"","is_acknowledged":false}"#;
        let losses = list(&SettingsMap::from([(format!("{LOSS_PREFIX}a"), body.to_owned())]));
        assert_eq!(Vec::from_iter(losses.iter().map(|it| (it.time, it.end))), [(1, None)]);
    }

    fn record(kept: &mut SettingsMap, loss: &Loss) {
        let writes = plan_record(kept, loss).unwrap();
        settings::apply(kept, writes);
    }

    #[test]
    fn a_report_from_a_node_that_was_away_does_not_undo_the_acknowledgment() {
        let (mut kept, loss) = (SettingsMap::new(), loss(LossKind::Store, 1));
        assert!(matches!(plan_acknowledge(&kept, loss.id.clone()), Err(LossError::Unknown(_))));
        record(&mut kept, &loss);
        let writes = plan_acknowledge(&kept, loss.id.clone()).unwrap();
        settings::apply(&mut kept, writes);
        settings::apply(&mut kept, plan_record(&SettingsMap::new(), &loss).unwrap());
        assert_eq!(list(&kept), [Loss { is_acknowledged: true, ..loss }]);
    }

    #[test]
    fn a_recurring_loss_is_bounded_and_does_not_displace_other_kinds() {
        let mut kept = SettingsMap::new();
        record(&mut kept, &loss(LossKind::Store, 0));
        (1..300).for_each(|time| record(&mut kept, &loss(LossKind::Wal, time)));
        let times: Vec<u32> = list(&kept).iter().map(|loss| loss.time).collect();
        assert_eq!(times, [0].into_iter().chain(201..300).collect::<Vec<_>>());
    }
}
