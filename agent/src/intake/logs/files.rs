//! Follows log files through rotations and restarts.
//!
//! Files stay open, so one that is renamed or deleted is read to its end. One that was truncated, or rotated
//! while the agent was down, is looked for among its neighbors by a checksum of its first bytes.

mod source;
mod tail;
#[cfg(test)]
pub(super) mod tests;

use std::{
    collections::HashSet,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use glob::Pattern;
use metaflow_intake_formats::{
    Group,
    host::{LineFormat, Lines},
};
use serde::{Deserialize, Serialize};

use super::{BATCH_BYTES, Context, POLL_INTERVAL, Saved, weight};
use crate::config::{FileFormat, LogFiles, Logs, Patterns};
use crate::observed::logs::{Candidate, find};
use crate::{clock, watchdog};
use tail::{Position, Read, Tail};

/// Maximum open files.
const FILES_MAX: usize = 1_024;
/// How long a position is kept without its file, whose file system may be mounted after the agent starts.
const MISSING_TTL_SECONDS: u64 = 86_400;
/// Maximum distinct problems that are reported.
const PROBLEMS_MAX: usize = 64;
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Time for a new container to reach the nodes' inventory before its first lines do.
const CONTAINER_DELAY: Duration = Duration::from_secs(2);
const COMPRESSED: [&str; 5] = ["bz2", "gz", "xz", "zip", "zst"];
const CONTAINER_FILES: [(&str, FileFormat); 2] = [
    ("/var/log/pods/*/*/*.log", FileFormat::Cri),
    ("/var/lib/docker/containers/*/*-json.log", FileFormat::Docker),
];

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Positions {
    /// Files that appear under these patterns are new, and are read from their start.
    patterns: Vec<String>,
    /// Each with the pattern that it matched, which only earlier releases read.
    files: Vec<(String, Position)>,
    #[serde(default)]
    missing: Vec<MissingFile>,
}

/// A saved position whose file was not found at startup.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct MissingFile {
    /// The Unix time at which it was first missed.
    since: u64,
    position: Position,
}

pub(super) struct Files {
    /// The first one that matches a file applies.
    rules: Vec<LogFiles>,
    read_existing: bool,
    tails: Vec<Tail>,
    /// At most [`FILES_MAX`].
    missing: Vec<MissingFile>,
    saved: Saved<Positions>,
    problems: HashSet<String>,
}

impl Files {
    pub(super) fn new(config: &Logs, path: PathBuf) -> Self {
        let containers =
            CONTAINER_FILES.into_iter().filter(|_| config.containers).map(|(path, format)| LogFiles {
                path: path.to_owned(),
                format,
                service: String::new(),
                record_start: Patterns::default(),
            });
        let rules = config.files.iter().cloned().chain(containers).collect();
        let (tails, missing, problems) = Default::default();
        Self {
            rules,
            read_existing: config.read_existing,
            tails,
            missing,
            saved: Saved::load(path),
            problems,
        }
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
        let (Positions { patterns, files, missing }, since) =
            (self.saved.value.clone(), clock::now() / 1_000_000);
        for file in files.into_iter().map(|(_, position)| MissingFile { since, position }).chain(missing) {
            if let Some(rule) = self.rule_of(&file.position)
                && !self.resume(rule, &file.position, |_| true)
                && self.missing.len() < FILES_MAX
            {
                self.missing.push(file);
            }
        }
        let read_existing = self.read_existing;
        self.scan(context, |path| !read_existing && !patterns.iter().any(|pattern| is_match(pattern, path)));
        self.save(true);
    }

    /// The rule that applies to a saved position now. The rules may have changed since it was saved.
    fn rule_of(&self, position: &Position) -> Option<usize> {
        self.rules.iter().position(|rule| is_match(&rule.path, Path::new(&position.path)))
    }

    /// Opens new files, at their end if `skips` holds for their path.
    fn scan(&mut self, context: &Context, skips: impl Fn(&Path) -> bool) {
        let Self { rules, tails, problems, .. } = self;
        let mut report = |problem: String| report_once(problems, context, problem);
        let (open, mut matched): (HashSet<_>, _) =
            (tails.iter().map(|tail| tail.id).collect(), HashSet::new());
        for (number, rule) in rules.iter().enumerate() {
            let found = find(rule.path.as_ref(), None, &mut |file| {
                if is_compressed(&file.path) || !matched.insert(file.id()) || open.contains(&file.id()) {
                    return;
                }
                if tails.len() >= FILES_MAX {
                    return report(format!("skipped files of {}: {FILES_MAX} files are open", rule.path));
                }
                match Tail::open(&file, number, skips(&file.path)) {
                    Ok(tail) => tails.push(tail),
                    Err(error) => report(format!("skipped {}: {error}", file.path.display())),
                }
            });
            if let Err(error) = found {
                report(format!("failed to search {}: {error}", rule.path));
                // Closing them would forget their positions, and they would be sent again.
                matched.extend(tails.iter().filter(|tail| tail.rule == number).map(|tail| tail.id));
            }
        }
        tails.iter_mut().for_each(|tail| tail.set_matched(matched.contains(&tail.id), Instant::now()));
        self.resume_missing();
    }

    /// Retries the positions whose path has a file again, before that is read from its start. Each gets one
    /// attempt, and needs its inode, since a later file could start with the same bytes.
    fn resume_missing(&mut self) {
        if self.missing.is_empty() {
            return;
        }
        let now = clock::now() / 1_000_000;
        self.missing.retain(|file| now.abs_diff(file.since) < MISSING_TTL_SECONDS);
        let open: HashSet<&str> = self.tails.iter().map(|tail| tail.position.path.as_str()).collect();
        let found: Vec<_> =
            self.missing.extract_if(.., |it| open.contains(it.position.path.as_str())).collect();
        for MissingFile { position, .. } in found {
            if let Some(rule) = self.rule_of(&position) {
                self.resume(rule, &position, |tail| tail.has_inode(&position));
            }
        }
    }

    /// Continues at `position` in the file that has its content now: the same one, or a rotated copy. Returns
    /// whether there is one that it `accepts`.
    fn resume(&mut self, rule: usize, position: &Position, accepts: impl Fn(&Tail) -> bool) -> bool {
        let path = Path::new(&position.path);
        let stem = Pattern::escape(&path.file_stem().unwrap_or_default().to_string_lossy());
        let mut best: Option<Tail> = None;
        for name in [format!("{stem}[._-]*"), stem] {
            let pattern = Path::new(&self.rules[rule].path).with_file_name(name);
            let mut consider = |file: Candidate| {
                let is_read = self.tails.iter().any(|tail| tail.id == file.id() && tail.position.offset > 0);
                if let Some(tail) = Tail::resume(&file, rule, position).filter(|it| !is_read && accepts(it))
                    && best.as_ref().is_none_or(|best| tail.likeness(position) > best.likeness(position))
                {
                    best = Some(tail);
                }
            };
            // The next scan reports any error.
            find(&pattern, path.parent(), &mut consider).ok();
        }
        let Some(tail) = best else { return false };
        self.tails.retain(|known| known.id != tail.id);
        if self.tails.len() < FILES_MAX {
            self.tails.insert(0, tail);
        }
        true
    }

    /// Reads one window of each file, so that a busy one cannot starve the others. Returns whether more is
    /// waiting.
    fn poll(&mut self, context: &Context, now: Instant) -> bool {
        let (mut groups, mut advances, mut truncated) = (Vec::new(), Vec::new(), Vec::new());
        let (mut bytes, mut read_bytes, mut has_more, started) = (0, 0, false, Instant::now());
        for at in 0..self.tails.len() {
            match self.read(at, context, now) {
                Some((Read::Records { records, position, is_behind }, source)) => {
                    let group = Group { logs: records, ..source };
                    read_bytes += position.offset.saturating_sub(self.tails[at].position.offset) as usize;
                    (bytes, has_more) = (bytes + weight(&group), has_more || is_behind);
                    groups.push(group);
                    advances.push((at, position));
                }
                Some((Read::Truncated, _)) => truncated.push((self.tails[at].rule, self.tails[at].rewind())),
                None => {}
            }
            if bytes >= BATCH_BYTES || at + 1 == self.tails.len() {
                if !context.store("file", &groups) {
                    break;
                }
                advances.drain(..).for_each(|(at, position)| self.tails[at].position = position);
                groups.clear();
                bytes = 0;
            }
        }
        // Blank lines and holes yield no records, but take time.
        context.throttle(read_bytes, started);
        self.tails.retain(|tail| !tail.is_finished(now));
        for (rule, position) in &truncated {
            if !watchdog::idle(|| self.resume(*rule, position, |_| true)) {
                let problem = format!(
                    "{} was truncated and no copy was found, so its last lines may be lost: if logrotate \
                     compresses it, set delaycompress",
                    position.path
                );
                report_once(&mut self.problems, context, problem);
            }
        }
        has_more || !truncated.is_empty()
    }

    /// What is new in a file, and a group without records that describes it.
    fn read(&mut self, at: usize, context: &Context, now: Instant) -> Option<(Read, Group)> {
        let tail = &mut self.tails[at];
        let rule = &self.rules[tail.rule];
        let format = match rule.format {
            FileFormat::Plain => LineFormat::Plain,
            _ if now < tail.opened_at + CONTAINER_DELAY => return None,
            FileFormat::Cri => LineFormat::Cri,
            FileFormat::Docker => LineFormat::Docker,
        };
        let is_start: &dyn Fn(&[u8]) -> bool = &|line| rule.record_start.is_match(line);
        let is_start = (!rule.record_start.is_empty()).then_some(is_start);
        let read = watchdog::idle(|| {
            context.decode(|host| tail.read(&Lines { format, is_start, now_ns: host.now_ns }, now))
        });
        match read.unwrap_or_else(|| Err(std::io::Error::other("its parser panicked"))) {
            Ok(read) => {
                let read = read?;
                let path = Path::new(&tail.position.path);
                let describe = || watchdog::idle(|| source::describe(rule, path, context));
                Some((read, tail.source.get_or_insert_with(describe).clone()))
            }
            Err(error) => {
                let problem = format!("failed to read {}: {error}", tail.position.path);
                report_once(&mut self.problems, context, problem);
                None
            }
        }
    }

    fn save(&mut self, is_last: bool) {
        let Self { rules, tails, missing, saved, .. } = self;
        saved.save(is_last, || Positions {
            patterns: rules.iter().map(|rule| rule.path.clone()).collect(),
            files: tails.iter().map(|tail| (rules[tail.rule].path.clone(), tail.position.clone())).collect(),
            missing: missing.clone(),
        });
    }
}

fn report_once(problems: &mut HashSet<String>, context: &Context, problem: String) {
    if problems.len() < PROBLEMS_MAX && !problems.contains(&problem) {
        context.report(&problem);
        problems.insert(problem);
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

fn is_compressed(path: &Path) -> bool {
    path.extension().is_some_and(|extension| COMPRESSED.iter().any(|known| extension == *known))
}
