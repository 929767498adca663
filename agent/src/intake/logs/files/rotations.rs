//! Finds the rotations of a log file that the agent has never opened, because it was stopped or held up.
//!
//! Nothing that was read identifies such a file. So it must have the name of a rotation, the owner of the log
//! file, and a change after the agent last looked.

use std::{cmp::Reverse, os::unix::fs::MetadataExt as _, path::Path};

use glob::Pattern;

use super::archive::is_compressed;
use super::tail::{Tail, modified_us};
use crate::observed::logs::{Candidate, find};

/// Rotations of one file that are caught up with. Each holds a file descriptor.
const ROTATIONS_MAX: usize = 128;
/// File systems take their times from a clock that lags by up to a timer tick.
const CLOCK_LAG_US: u64 = 20_000;
/// `20261002`. A shorter number is an index.
const DATE_DIGITS_MIN: usize = 8;

/// Orders rotations from the newest to the oldest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Age {
    Dated(Reverse<Vec<u64>>),
    Index(u64),
}

/// A log file whose rotations are wanted.
pub(super) struct Search<'a> {
    pub(super) path: &'a str,
    pub(super) rule: usize,
    /// The path of its rule.
    pub(super) pattern: &'a str,
    pub(super) owner: u32,
    /// Unix microseconds.
    pub(super) since: u64,
    pub(super) tails: &'a [Tail],
}

impl Search<'_> {
    /// The unread rotations from the newest to the oldest, each open or with the reason why it is not.
    pub(super) fn unread(&self) -> Vec<Result<Tail, String>> {
        let own: Vec<_> = self.tails.iter().filter(|tail| tail.position.path == self.path).collect();
        let (candidates, is_complete) = self.candidates(&own);
        let mut unread = Vec::new();
        if !is_complete {
            unread.push(Err(format!("it was rotated more than {ROTATIONS_MAX} times")));
        }
        // What is older than a rotation that is being read has been read, even if it was compressed since.
        for file in &candidates {
            match own.iter().find(|tail| tail.id == file.id()) {
                // Only its inode was recognized, which may have been reused.
                Some(tail) if tail.position.offset == 0 => continue,
                Some(_) => return unread,
                None => {}
            }
            match Tail::open(file, self.rule, false) {
                Ok(copy) if own.iter().any(|tail| tail.starts_with(&copy)) => return unread,
                Ok(mut tail) => {
                    self.path.clone_into(&mut tail.position.path);
                    unread.push(Ok(tail));
                }
                Err(error) => unread.push(Err(format!("failed to read {}: {error}", file.path.display()))),
            }
        }
        // The oldest is then the copy of a file that is still open.
        unread.pop_if(|oldest| oldest.is_err() && own.iter().any(|tail| tail.is_rotated()));
        unread
    }

    /// The rotations that have changed or are among `own`, newest first, and whether those are all.
    fn candidates(&self, own: &[&Tail]) -> (Vec<Candidate>, bool) {
        let path = Path::new(self.path);
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let stem = Pattern::escape(&path.file_stem().unwrap_or_default().to_string_lossy());
        let pattern = Path::new(self.pattern).with_file_name(format!("{stem}[._-]*"));
        let (mut found, mut is_complete) = (Vec::new(), true);
        let mut consider = |file: Candidate| {
            let is_archive = is_compressed(&file.path);
            let rotated = if is_archive { file.path.file_stem() } else { file.path.file_name() };
            let Some(age) = age(&name, &rotated.unwrap_or_default().to_string_lossy()) else { return };
            if own.iter().any(|tail| tail.id == file.id()) || self.is_new(&file) {
                is_complete = found.len() < ROTATIONS_MAX;
                found.extend(is_complete.then_some((age, is_archive, file)));
            }
        };
        // The next scan reports any error.
        find(&pattern, path.parent(), &mut consider).ok();
        found.sort_by(|one, other| (&one.0, one.1).cmp(&(&other.0, other.1)));
        // While a file is being compressed, only the original is complete.
        found.dedup_by(|later, kept| later.0 == kept.0);
        (found.into_iter().map(|(_, _, file)| file).collect(), is_complete)
    }

    fn is_new(&self, file: &Candidate) -> bool {
        self.tails.iter().all(|tail| tail.id != file.id())
            && file.open().and_then(|file| file.metadata()).is_ok_and(|metadata| {
                metadata.uid() == self.owner
                    && metadata.len() > 0
                    && modified_us(&metadata).saturating_add(CLOCK_LAG_US) >= self.since
            })
    }
}

/// How old the file `rotated` is among the rotations of the file `name`, if it is one.
fn age(name: &str, rotated: &str) -> Option<Age> {
    let between = || {
        let (stem, extension) = name.split_at(name.rfind('.')?);
        rotated.strip_prefix(stem)?.strip_suffix(extension)
    };
    let mark = rotated.strip_prefix(name).or_else(between)?;
    let parts = mark.strip_prefix(['.', '-', '_'])?.split(['.', '-', '_', ':', 'T']);
    let numbers: Vec<u64> = parts.map(|part| part.parse().ok()).collect::<Option<_>>()?;
    match numbers[..] {
        _ if mark.bytes().filter(u8::is_ascii_digit).count() >= DATE_DIGITS_MIN => {
            Some(Age::Dated(Reverse(numbers)))
        }
        // `worker-2.log` is the file of another worker.
        [index] if mark.starts_with('.') => Some(Age::Index(index)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotations_are_recognized_and_ordered_by_their_names() {
        for [newer, older] in [
            ["app.log.2", "app.log.10"],
            ["app.1.log", "app.2.log"],
            ["app.log-20261003", "app.log-20261002"],
            ["app.log.20261002-140307", "app.log.20261002-090000"],
            ["app-2026-10-02-10.log", "app-2026-10-02-9.log"],
            ["app-2026-10-02T14-03-07.000.log", "app-2026-10-01T23-59-59.999.log"],
        ] {
            assert!(age("app.log", newer).unwrap() < age("app.log", older).unwrap(), "{newer}");
        }
        for other in ["app.log", "app-2.log", "app-errors.log", "app.log.bak", "app.log.1.tmp", "app.1.txt"] {
            assert_eq!(age("app.log", other), None, "{other}");
        }
    }
}
