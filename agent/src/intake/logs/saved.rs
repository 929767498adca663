//! A file with an input's position, which advances together with the spool.
//!
//! The next position is written to a second file before its records are spooled, and that file is renamed
//! afterwards. It names their batches, so if the agent is killed in between, the spool shows which applies.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use metaflow_intake_formats::Group;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{Context, SenderClock, weight};
use crate::delivery::spool::Fingerprint;

/// Minimum time between writes that are not urgent.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Saved<T> {
    path: PathBuf,
    /// What the file holds.
    pub(super) value: T,
    written_at: Option<Instant>,
    /// Why the file could not be read.
    damage: Option<io::Error>,
}

/// A position that applies once these batches are in the spool.
#[derive(Serialize, Deserialize)]
struct Next<T> {
    batches: Vec<Fingerprint>,
    #[serde(flatten)]
    value: T,
}

impl<T: Default + PartialEq + Serialize + DeserializeOwned> Saved<T> {
    pub(super) fn metadata(&self) -> Option<fs::Metadata> {
        fs::metadata(&self.path).ok()
    }

    pub(super) fn load(path: PathBuf, context: &Context) -> Self {
        let next = next_path(&path);
        if read(&next).is_ok_and(|Next::<T> { batches, .. }| context.sink.has_spooled(&batches))
            && let Err(error) = fs::rename(&next, &path)
        {
            tracing::warn!(%error, "failed to advance log positions, so the last records are repeated");
        }
        let (value, damage) = match read(&path) {
            Ok(value) => (value, None),
            Err(error) => (T::default(), (error.kind() != io::ErrorKind::NotFound).then_some(error)),
        };
        Self { path, value, written_at: None, damage }
    }

    pub(super) fn report_damage(&mut self, context: &Context) {
        if let Some(error) = self.damage.take() {
            context.count_lost_position();
            context.report(&format!("starting over, because {} is unreadable: {error}", self.path.display()));
        }
    }

    /// Like [`Context::store`], for the records up to the position `value`.
    pub(super) fn advance(
        &mut self,
        context: &Context,
        input: &'static str,
        groups: &[Group],
        value: T,
    ) -> bool {
        let (next, started) = (next_path(&self.path), Instant::now());
        let mut is_written = false;
        let announce = |batches| is_written = write(&next, &Next { batches, value: &value });
        if !context.spool(input, SenderClock::Host, groups, announce) {
            return false;
        }
        // It needs no sync: if it is undone, the next start repeats it.
        if is_written && fs::rename(&next, &self.path).is_ok() {
            self.value = value;
        }
        context.throttle(groups.iter().map(weight).sum(), started);
        true
    }

    /// Writes the value if it has changed, and either that is due or `is_urgent`. `value` gets the saved one.
    pub(super) fn save(&mut self, is_urgent: bool, value: impl FnOnce(&T) -> T) {
        if !is_urgent && self.written_at.is_some_and(|at| at.elapsed() < SAVE_INTERVAL) {
            return;
        }
        self.written_at = Some(Instant::now());
        let value = value(&self.value);
        if value != self.value && write(&self.path, &value) {
            self.value = value;
        }
    }
}

fn next_path(path: &Path) -> PathBuf {
    path.with_added_extension("next")
}

fn read<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

/// The spool reports a full disk. Records repeat if the agent restarts before a write has succeeded.
fn write(path: &Path, value: &impl Serialize) -> bool {
    let json = serde_json::to_vec(value).map_err(io::Error::from);
    let written = json.and_then(|json| metaflow_files::replace(path, json, metaflow_files::PRIVATE));
    written.inspect_err(|error| tracing::debug!(%error, "failed to save log positions")).is_ok()
}
