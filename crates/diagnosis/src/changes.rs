//! Turns process events and the versions on requests into a service's changes.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_api::diagnosis::{ChangeKind, ServiceChange};
use metaflow_api::incidents::Deployment;
use serde::Deserialize;

use crate::text::plain;

/// The signals of which a process dies by its own fault, and SIGKILL.
pub(crate) const FATAL_SIGNALS: [&str; 7] =
    ["SIGKILL", "SIGSEGV", "SIGABRT", "SIGBUS", "SIGILL", "SIGFPE", "SIGTRAP"];
/// Forked workers and helpers that end sooner are part of normal operation.
pub(crate) const LIFETIME_MICROS_MIN: u64 = 10_000_000;
/// The same thing happens to all processes of a service within this time.
const MERGE_SECONDS: u32 = 5;
/// A version's first request follows the start of its process within this time.
const STARTUP_SECONDS: u32 = 60;

/// A row of `process_event`.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Event {
    pub(crate) time: u32,
    pub(crate) kind: String,
    pub(crate) host: u32,
    pub(crate) pid: u32,
    pub(crate) signal: String,
    pub(crate) sender: String,
    pub(crate) exit_code: i32,
    pub(crate) lifetime_micros: Option<u64>,
}

/// A version or image that served requests in one time bucket.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Sighting {
    pub(crate) version: String,
    pub(crate) bucket: u32,
    pub(crate) first: u32,
    pub(crate) requests: f64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) time: u32,
    pub(crate) action: Action,
    /// The signal or version, if there is one.
    pub(crate) subject: String,
    /// A predicate for the service's name.
    pub(crate) text: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    OutOfMemory,
    /// Died of one of the [`FATAL_SIGNALS`].
    Killed,
    /// Exited with an error.
    Failed,
    Exited,
    Stopped,
    Suspended,
    Reloaded,
    Started,
    Deployed,
}

/// What earlier events say about a process.
#[derive(Default)]
struct Process<'a> {
    is_out_of_memory: bool,
    is_executed: bool,
    signals: Vec<&'a Event>,
}

impl Change {
    /// `None` for what is too common for a marker.
    pub(crate) fn marker(self) -> Option<ServiceChange> {
        let kind = match self.action {
            Action::OutOfMemory => ChangeKind::OutOfMemory,
            Action::Killed | Action::Failed => ChangeKind::Crash,
            Action::Stopped | Action::Suspended | Action::Reloaded => ChangeKind::Signal,
            Action::Started => ChangeKind::Restart,
            Action::Deployed => ChangeKind::Deployment,
            Action::Exited => return None,
        };
        Some(ServiceChange { time: self.time, kind, text: self.text })
    }
}

/// The changes, the oldest first. `events` must be in that order too. `recorded` adds the deployments that
/// `versions` do not show.
pub(crate) fn changes(events: &[Event], versions: &[Vec<Sighting>], recorded: &[Deployment]) -> Vec<Change> {
    let mut processes: BTreeMap<(u32, u32), Process> = BTreeMap::new();
    let mut all: Vec<Change> = versions.iter().flat_map(|sightings| deployments(sightings)).collect();
    let mut deployed: Vec<u32> = all.iter().map(|change| change.time).collect();
    for &Deployment { time, ref text, .. } in recorded {
        // It has only its minute.
        if !all.iter().any(|it| it.text == *text && it.time.abs_diff(time) <= 60) {
            all.push(Change { time, action: Action::Deployed, subject: String::new(), text: text.clone() });
            deployed.extend([time, time + 60]);
        }
    }
    let ends = events.iter().filter(|event| event.kind == "exit" || event.kind == "oom");
    let ended: BTreeSet<_> = ends.map(|event| (event.host, event.pid)).collect();
    for event in events {
        let key = (event.host, event.pid);
        let process = processes.entry(key).or_default();
        all.extend(interpret(event, process));
        // The exit of a process with several threads can be missing, but none survives SIGKILL.
        if event.signal == "SIGKILL" && !ended.contains(&key) {
            let exit = Event { kind: "exit".to_owned(), lifetime_micros: Some(u64::MAX), ..event.clone() };
            all.extend(interpret(
                &exit,
                &mut Process { signals: process.signals.clone(), ..Process::default() },
            ));
        }
        if event.kind == "exit" {
            processes.remove(&key);
        }
    }
    all.sort_by_key(|change| change.time);
    let mut merged: Vec<Change> = vec![];
    for change in all {
        let is_deployment = |time: &u32| (change.time..=change.time + STARTUP_SECONDS).contains(time);
        let mut recent = merged.iter().rev().take_while(|it| it.time + MERGE_SECONDS >= change.time);
        let is_repeated = recent.any(|earlier| earlier.action == change.action);
        if !(is_repeated || change.action == Action::Started && deployed.iter().any(is_deployment)) {
            merged.push(change);
        }
    }
    merged
}

fn interpret<'a>(event: &'a Event, process: &mut Process<'a>) -> Option<Change> {
    let change = |action, subject: &str, text: String| {
        Some(Change { time: event.time, action, subject: subject.to_owned(), text })
    };
    let by_signal = |action, verb: &str, signal: &Event| {
        let from =
            if signal.sender.is_empty() { String::new() } else { format!(" from {}", plain(&signal.sender)) };
        change(action, &signal.signal, format!("{verb} {}{from}", signal.signal))
    };
    match event.kind.as_str() {
        "oom" => {
            process.is_out_of_memory = true;
            change(Action::OutOfMemory, "", "ran out of memory and was killed".to_owned())
        }
        "exec" if std::mem::replace(&mut process.is_executed, true) => None,
        "exec" => change(Action::Started, "", "was started".to_owned()),
        "signal" => match event.signal.as_str() {
            "SIGSTOP" | "SIGTSTP" => by_signal(Action::Suspended, "was suspended by", event),
            "SIGHUP" => by_signal(Action::Reloaded, "received", event),
            _ => {
                process.signals.push(event);
                None
            }
        },
        "exit" if process.is_out_of_memory => None,
        "exit" if !process.is_executed && event.lifetime_micros < Some(LIFETIME_MICROS_MIN) => None,
        "exit" => {
            // A supervisor follows SIGTERM with SIGKILL if the process takes too long.
            let is_request = |it: &&Event| matches!(it.signal.as_str(), "SIGTERM" | "SIGINT" | "SIGQUIT");
            let mut recent = process.signals.iter().copied().filter(|it| it.time + 120 >= event.time);
            let request = recent.clone().find(is_request).or_else(|| Some(event).filter(is_request));
            if let Some(request) = request {
                by_signal(Action::Stopped, "was stopped by", request)
            } else if FATAL_SIGNALS.contains(&event.signal.as_str()) {
                let sent = recent.find(|it| it.signal == event.signal);
                by_signal(Action::Killed, "was killed by", sent.unwrap_or(event))
            } else if !event.signal.is_empty() {
                by_signal(Action::Failed, "was killed by", event)
            } else if event.exit_code != 0 {
                change(Action::Failed, "", format!("exited with code {}", event.exit_code))
            } else {
                change(Action::Exited, "", "exited".to_owned())
            }
        }
        _ => None,
    }
}

/// A version is deployed when it appears after only others have served requests for a while.
pub(crate) fn deployments(sightings: &[Sighting]) -> Vec<Change> {
    let mut sightings: Vec<_> = sightings.iter().collect();
    sightings.sort_by_key(|it| (it.first, &it.version));
    let mut found = vec![];
    for (at, Sighting { version, first, .. }) in sightings.iter().enumerate() {
        let others = || sightings[..at].iter().rev().take_while(|it| it.version != *version);
        let (Some(previous), Some(oldest)) = (others().next(), others().last()) else { continue };
        // With fewer requests, a version that serves a small share would seem to come and go.
        let is_absence = oldest.bucket + 60 <= *first && others().map(|it| it.requests).sum::<f64>() >= 10.0;
        if is_absence {
            let text = format!("changed from version {} to {}", plain(&previous.version), plain(version));
            found.push(Change { time: *first, action: Action::Deployed, subject: plain(version), text });
        }
    }
    found
}
