//! Follows log files through rotations and restarts.
//!
//! Files stay open, so one that is renamed or deleted is read to its end. One that was truncated, or rotated
//! while the agent was down, is looked for among its neighbors by a checksum of its first bytes, also in an
//! `archive`. Whole `rotations` that passed in between are found by their names. A position whose file is not
//! found is counted as a loss.

mod archive;
mod positions;
mod problems;
mod rotations;
mod source;
mod tail;
#[cfg(test)]
pub(super) mod tests;

use std::{
    collections::{BTreeMap, HashSet},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use glob::Pattern;
use metaflow_intake_formats::{
    Group,
    host::{LineFormat, Lines},
};

use super::{BATCH_BYTES, Context, POLL_INTERVAL, Saved, weight};
use crate::config::{FileFormat, LogFiles, Logs, Patterns, TextEncoding};
use crate::observed::logs::{Candidate, find, missing_directory};
use crate::{clock, watchdog};
use archive::is_compressed;
use positions::{MissingFile, Position, Positions};
use problems::Problems;
use tail::{Read, Records, Tail};

/// Maximum open files.
const FILES_MAX: usize = 1_024;
const TOO_MANY_FILES: &str = "too many log files are open";
/// When a missing file is reported. Its file system may be mounted after the agent starts.
const MISSING_TTL_SECONDS: u64 = 86_400;
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Time for a new container to reach the nodes' inventory before its first lines do.
const CONTAINER_DELAY: Duration = Duration::from_secs(2);
const CONTAINER_FILES: [(&str, FileFormat); 2] = [
    ("/var/log/pods/*/*/*.log", FileFormat::Cri),
    ("/var/lib/docker/containers/*/*-json.log", FileFormat::Docker),
];

pub(super) struct Files {
    /// The first one that matches a file applies.
    rules: Vec<LogFiles>,
    read_existing: bool,
    tails: Vec<Tail>,
    /// At most [`FILES_MAX`].
    missing: Vec<MissingFile>,
    /// When the last scan but one and the last scan started, in Unix microseconds. Every file has been looked
    /// at since the former.
    scanned_at: [u64; 2],
    saved: Saved<Positions>,
    problems: Problems,
}

impl Files {
    pub(super) fn new(config: &Logs, path: PathBuf, context: &Context) -> Self {
        let containers =
            CONTAINER_FILES.into_iter().filter(|_| config.containers).map(|(path, format)| LogFiles {
                path: path.to_owned(),
                format,
                encoding: TextEncoding::default(),
                service: String::new(),
                record_start: Patterns::default(),
            });
        let rules = config.files.iter().cloned().chain(containers).collect();
        let (tails, missing, problems) = Default::default();
        let saved = Saved::<Positions>::load(path, context);
        let written_at = || saved.metadata().map(|metadata| tail::modified_us(&metadata));
        let scanned_at = [saved.value.checked_at.or_else(written_at).unwrap_or_else(clock::host_now); 2];
        Self { rules, read_existing: config.read_existing, tails, missing, scanned_at, saved, problems }
    }

    pub(super) fn run(mut self, context: &Context) {
        // A network file system can block any access. That stops this input, but not the agent.
        watchdog::idle(|| self.start(context));
        let mut scanned_at = Instant::now();
        while !context.stop.is_cancelled() {
            if scanned_at.elapsed() >= SCAN_INTERVAL {
                scanned_at = Instant::now();
                watchdog::idle(|| self.scan(context, |_| false));
            }
            if !self.poll(context, Instant::now()) {
                context.pause(POLL_INTERVAL);
            }
            self.save(false);
        }
        self.save(true);
    }

    fn start(&mut self, context: &Context) {
        self.saved.report_damage(context);
        let Positions { patterns, mut open, missing, checked_at: _, files } = self.saved.value.clone();
        open.extend(files.into_iter().map(|(_, position)| position));
        let since = clock::host_now() / 1_000_000;
        let new = open.iter().cloned().map(|position| MissingFile { since, is_reported: false, position });
        // The newest come first, so that the oldest are forgotten.
        for file in new.chain(missing) {
            let Some(rule) = self.rule_of(&file.position) else { continue };
            if self.resume(context, rule, &file.position, |_| true) {
                continue;
            }
            if self.missing.len() < FILES_MAX {
                self.missing.push(file);
            } else if !file.is_reported {
                self.give_up(context, &file.position, "it is gone");
            }
        }
        let read_existing = self.read_existing;
        self.scan(context, |path| !read_existing && !patterns.iter().any(|pattern| is_match(pattern, path)));
        self.catch_up(context, &open);
        self.scanned_at[0] = self.scanned_at[1];
        self.save(true);
    }

    /// The rule that applies to a saved position now. The rules may have changed since it was saved.
    fn rule_of(&self, position: &Position) -> Option<usize> {
        self.rules.iter().position(|rule| is_match(&rule.path, Path::new(&position.path)))
    }

    /// Opens new files, at their end if `skips` holds for their path.
    fn scan(&mut self, context: &Context, skips: impl Fn(&Path) -> bool) {
        self.scanned_at = [self.scanned_at[1], clock::host_now()];
        let Self { rules, tails, problems, .. } = self;
        let mut report = |problem: String| {
            problems.report(context, problem);
        };
        let (open, mut matched): (HashSet<_>, _) =
            (tails.iter().map(|tail| tail.id).collect(), HashSet::new());
        let mut new = Vec::new();
        for (number, rule) in rules.iter().enumerate() {
            let found = find(rule.path.as_ref(), None, &mut |file| {
                if is_compressed(&file.path) || !matched.insert(file.id()) || open.contains(&file.id()) {
                    return;
                }
                if tails.len() >= FILES_MAX {
                    return report(format!("skipped files of {}: {FILES_MAX} files are open", rule.path));
                }
                let is_skipped = skips(&file.path);
                match Tail::open(&file, number, is_skipped) {
                    Ok(tail) => {
                        new.extend((!is_skipped).then(|| tail.position.clone()));
                        tails.push(tail);
                    }
                    Err(error) => report(format!("skipped {}: {error}", file.path.display())),
                }
            });
            // A host has at most one of the container runtimes.
            if CONTAINER_FILES.iter().all(|(path, _)| rule.path != *path)
                && let Some(directory) = missing_directory(rule.path.as_ref())
            {
                report(format!("no log file matches {}: {} does not exist", rule.path, directory.display()));
            }
            if let Err(error) = found {
                report(format!("failed to search {}: {error}", rule.path));
                // Closing them would forget their positions, and they would be sent again.
                matched.extend(tails.iter().filter(|tail| tail.rule == number).map(|tail| tail.id));
            }
        }
        tails.iter_mut().for_each(|tail| tail.set_matched(matched.contains(&tail.id), Instant::now()));
        self.resume_missing(context);
        self.catch_up(context, &new);
    }

    /// Retries the positions whose path has a file again, before that is read from its start. Each gets one
    /// attempt, and needs its inode or an archive, since a later file could start with the same bytes.
    fn resume_missing(&mut self, context: &Context) {
        if self.missing.is_empty() {
            return;
        }
        let now = clock::host_now() / 1_000_000;
        let open: HashSet<&str> = self.tails.iter().map(|tail| tail.position.path.as_str()).collect();
        let is_due = |file: &mut MissingFile| {
            let is_overdue = !file.is_reported && now.abs_diff(file.since) >= MISSING_TTL_SECONDS;
            open.contains(file.position.path.as_str()) || is_overdue
        };
        let due: Vec<_> = self.missing.extract_if(.., is_due).collect();
        for MissingFile { since, is_reported, position } in due {
            let accepts = |tail: &Tail| tail.has_inode(&position) || tail.is_compressed();
            if self.rule_of(&position).is_none_or(|rule| self.resume(context, rule, &position, accepts)) {
                continue;
            }
            if !is_reported {
                self.give_up(context, &position, "it was deleted or moved away while the agent was stopped");
            }
            // It may still return, and would then be read from its start.
            if !self.tails.iter().any(|tail| tail.position.path == position.path) {
                self.missing.push(MissingFile { since, is_reported: true, position });
            }
        }
    }

    /// Counts a position whose file is not found, unless that had nothing more to read.
    fn give_up(&mut self, context: &Context, position: &Position, cause: &str) {
        if position.offset > 0 && !position.is_complete {
            self.problems.lose_position(context, &position.path, cause);
        }
    }

    /// Continues at `position` in the file that has its content now: the same one, or a rotated copy. Returns
    /// whether there is one that it `accepts`.
    fn resume(
        &mut self,
        context: &Context,
        rule: usize,
        position: &Position,
        accepts: impl Fn(&Tail) -> bool,
    ) -> bool {
        let path = Path::new(&position.path);
        let stem = Pattern::escape(&path.file_stem().unwrap_or_default().to_string_lossy());
        let search = |wants_archive: bool| {
            let mut best: Option<Tail> = None;
            for name in [format!("{stem}[._-]*"), stem.clone()] {
                let pattern = Path::new(&self.rules[rule].path).with_file_name(name);
                let mut consider = |file: Candidate| {
                    if is_compressed(&file.path) == wants_archive
                        && !self.tails.iter().any(|tail| tail.id == file.id() && tail.position.offset > 0)
                        && let Some(tail) = Tail::resume(&file, rule, position).filter(&accepts)
                        && best.as_ref().is_none_or(|best| tail.likeness(position) > best.likeness(position))
                    {
                        best = Some(tail);
                    }
                };
                // The next scan reports any error.
                find(&pattern, path.parent(), &mut consider).ok();
            }
            best
        };
        // An archive is incomplete until its original is gone.
        let Some(tail) = search(false).or_else(|| search(true)) else { return false };
        self.tails.retain(|known| known.id != tail.id);
        self.insert(context, tail, 0);
        true
    }

    /// Opens the rotations of these files that have not been seen.
    fn catch_up(&mut self, context: &Context, positions: &[Position]) {
        let mut by_path = BTreeMap::new();
        for position in positions {
            let (_, since) = by_path.entry(&position.path).or_insert((position, self.scanned_at[0]));
            *since = position.unread_at.unwrap_or(u64::MAX).min(*since);
        }
        for (path, (position, since)) in by_path {
            let Some(rule) = self.rule_of(position) else { continue };
            let (pattern, owner) = (self.rules[rule].path.as_str(), position.owner);
            let unread = rotations::Search { path, rule, pattern, owner, since, tails: &self.tails }.unread();
            // Their lines go between those of earlier rotations and those of the current file.
            let at = self.tails.iter().rposition(|tail| tail.position.path == *path).unwrap_or(0);
            for rotation in unread {
                match rotation {
                    Ok(tail) => self.insert(context, tail, at),
                    Err(cause) => self.problems.lose_position(context, path, &cause),
                }
            }
        }
    }

    fn insert(&mut self, context: &Context, tail: Tail, at: usize) {
        if self.tails.len() < FILES_MAX {
            self.tails.insert(at, tail);
        } else {
            self.problems.lose_position(context, &tail.position.path, TOO_MANY_FILES);
        }
    }

    /// Reads one window of each file, so that a busy one cannot starve the others. Returns whether more is
    /// waiting.
    fn poll(&mut self, context: &Context, now: Instant) -> bool {
        let (mut groups, mut advances, mut truncated, mut renewed) = (vec![], vec![], vec![], vec![]);
        let (mut bytes, mut read_bytes, mut has_more, started) = (0, 0, false, Instant::now());
        for at in 0..self.tails.len() {
            let stamp = self.tails[at].stamp;
            let read = self.read(at, context, now);
            let tail = &mut self.tails[at];
            match read {
                Some((Read::Records(Records { records, position, is_behind, invalid_in }), source)) => {
                    if let Some(encoding) = invalid_in {
                        self.problems.report_invalid(context, &position.path, encoding.name());
                    }
                    let group = Group { logs: records, ..source };
                    read_bytes += position.offset.saturating_sub(tail.position.offset) as usize;
                    (bytes, has_more) = (bytes + weight(&group), has_more || is_behind);
                    groups.push(group);
                    advances.push((at, position));
                }
                Some((Read::Truncated, _)) => truncated.push((tail.rule, tail.rewind())),
                Some((Read::Damaged(error), _)) => {
                    let cause = format!("a compressed rotation is damaged: {error}");
                    self.problems.lose_position(context, &tail.position.path, &cause);
                }
                None => {}
            }
            // Before any of a file is stored, a truncation looks like any other change.
            if tail.position.offset == 0 && tail.stamp != stamp {
                renewed.push(Position { unread_at: None, ..tail.position.clone() });
            }
            if bytes >= BATCH_BYTES || at + 1 == self.tails.len() {
                if !self.store(context, &groups, std::mem::take(&mut advances)) {
                    break;
                }
                groups.clear();
                bytes = 0;
            }
        }
        // Blank lines and holes yield no records, but take time.
        context.throttle(read_bytes, started);
        watchdog::idle(|| {
            for (rule, position) in &truncated {
                if !self.resume(context, *rule, position, |_| true) {
                    self.problems.lose_position(context, &position.path, "it was truncated without a copy");
                }
            }
            self.catch_up(context, &renewed);
        });
        self.tails.retain(|tail| !tail.is_finished(now));
        has_more || !truncated.is_empty() || !renewed.is_empty()
    }

    /// Spools records, and moves the tails to the positions after them. Returns `false` if the agent stops.
    fn store(&mut self, context: &Context, groups: &[Group], mut advances: Vec<(usize, Position)>) -> bool {
        let mut swap = |tails: &mut [Tail]| {
            advances.iter_mut().for_each(|(at, position)| std::mem::swap(&mut tails[*at].position, position));
        };
        swap(&mut self.tails);
        let is_stored = groups.iter().all(|group| group.logs.is_empty()) || {
            let positions = positions(&self.rules, &self.tails, &self.missing, Some(self.scanned_at[0]));
            self.saved.advance(context, "file", groups, positions)
        };
        if !is_stored {
            swap(&mut self.tails);
        }
        is_stored
    }

    /// What is new in a file, and a group without records that describes it.
    fn read(&mut self, at: usize, context: &Context, now: Instant) -> Option<(Read, Group)> {
        // A decoder can take 64 MiB, so archives take turns.
        let is_waiting = self.tails[at].is_compressed() && !self.tails[at].is_decompressing();
        if is_waiting && self.tails.iter().any(Tail::is_decompressing) {
            return None;
        }
        let tail = &mut self.tails[at];
        let rule = &self.rules[tail.rule];
        let format = match rule.format {
            FileFormat::Plain => LineFormat::Plain,
            _ if now < tail.opened_at + CONTAINER_DELAY => return None,
            FileFormat::Cri => LineFormat::Cri,
            FileFormat::Docker => LineFormat::Docker,
        };
        let is_start: &dyn Fn(&[u8]) -> bool = &|line| rule.record_start.is_match(line);
        let (is_start, encoding) = ((!rule.record_start.is_empty()).then_some(is_start), rule.encoding.0);
        let read = watchdog::idle(|| {
            context.decode(|host| tail.read(&Lines { format, encoding, is_start, now_ns: host.now_ns }, now))
        });
        match read.unwrap_or_else(|| Err(std::io::Error::other("its parser panicked"))) {
            Ok(read) => {
                let read = read?;
                let path = Path::new(&tail.position.path);
                let describe = || watchdog::idle(|| source::describe(rule, path, context));
                Some((read, tail.source.get_or_insert_with(describe).clone()))
            }
            Err(error) => {
                self.problems.report(context, format!("failed to read {}: {error}", tail.position.path));
                None
            }
        }
    }

    fn save(&mut self, is_urgent: bool) {
        let Self { rules, tails, missing, scanned_at, saved, .. } = self;
        saved.save(is_urgent, |before| {
            let positions = positions(rules, tails, missing, before.checked_at);
            // The time alone is not worth a write.
            let is_written = is_urgent || positions != *before;
            Positions {
                checked_at: if is_written { Some(scanned_at[0]) } else { before.checked_at },
                ..positions
            }
        });
    }
}

fn positions(
    rules: &[LogFiles],
    tails: &[Tail],
    missing: &[MissingFile],
    checked_at: Option<u64>,
) -> Positions {
    Positions {
        patterns: rules.iter().map(|rule| rule.path.clone()).collect(),
        open: tails.iter().map(Tail::saved_position).collect(),
        missing: missing.to_vec(),
        checked_at,
        files: Vec::new(),
    }
}

/// Matches component by component, like [`find`].
fn is_match(pattern: &str, path: &Path) -> bool {
    let pattern = Path::new(pattern);
    pattern.iter().count() == path.iter().count()
        && pattern.iter().zip(path).all(|(part, name)| {
            Pattern::new(&part.to_string_lossy()).is_ok_and(|part| part.matches(&name.to_string_lossy()))
        })
}
