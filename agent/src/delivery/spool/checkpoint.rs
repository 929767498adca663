//! Records up to when the agent's observations are in the spool, so that the next run can report the gap.

use std::path::{Path, PathBuf};

use metaflow_wire::Gap;

use super::identity;

/// The file `checkpoint`: a Unix time in seconds, and whether the agent shut down in order.
#[derive(Debug)]
pub struct Checkpoint {
    path: PathBuf,
    saved: Option<[u32; 2]>,
}

impl Checkpoint {
    pub fn new(data_dir: &Path) -> Self {
        Self { path: data_dir.join("checkpoint"), saved: None }
    }

    /// The gap between the previous run and `now`, or `None` if there was no previous run.
    pub fn gap_until(&self, now: u32) -> Option<Gap> {
        match identity::read_numbers(&self.path).as_deref() {
            Ok(&[spooled, has_stopped]) => {
                // The clock may have been set back.
                let seconds = now.saturating_sub(spooled).max(1);
                Some(Gap { end: now, seconds, is_crash: has_stopped == 0 })
            }
            _ if !self.path.exists() => None,
            _ => {
                tracing::warn!(path = %self.path.display(), "unreadable checkpoint: cannot report the gap");
                None
            }
        }
    }

    /// Records that everything observed before `spooled` is durable. Writes only changes.
    pub fn save(&mut self, spooled: u32, has_stopped: bool) {
        let numbers = [spooled, has_stopped.into()];
        if self.saved.replace(numbers) != Some(numbers)
            && let Err(error) = identity::write_numbers(&self.path, &numbers)
        {
            // The previous checkpoint remains, so the next gap is reported longer than it is.
            tracing::warn!(path = %self.path.display(), %error, "failed to write the checkpoint");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gap_starts_at_the_last_checkpoint() {
        let dir = tempfile::tempdir().unwrap();
        let gap = |now| Checkpoint::new(dir.path()).gap_until(now).map(|gap| (gap.seconds, gap.is_crash));
        let mut checkpoint = Checkpoint::new(dir.path());
        assert_eq!(gap(100), None);
        checkpoint.save(100, false);
        assert_eq!(gap(130), Some((30, true)));
        checkpoint.save(100, true);
        assert_eq!(gap(103), Some((3, false)));
        assert_eq!(gap(50), Some((1, false)), "the clock was set back");
    }
}
