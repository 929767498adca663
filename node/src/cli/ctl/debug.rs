//! `metaflow ctl debug`: collects a support bundle for troubleshooting without access to the machines.

use std::{
    fs::{File, OpenOptions},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use clap::Subcommand;
use flate2::{Compression, write::GzEncoder};
use serde_json::Value;

use super::{Client, Failure, node_responses, print};
use crate::clock;

/// Endpoints whose responses are added to the bundle unchanged.
const JSON_ENDPOINTS: [(&str, &str); 9] = [
    ("status.json", "/v1/status"),
    ("members.json", "/v1/cluster/members"),
    ("agents.json", "/v1/agents"),
    ("balance.json", "/v1/balance"),
    ("wal.json", "/v1/wal"),
    ("dictionary.json", "/v1/dictionary/stats"),
    ("doctor.json", "/v1/doctor"),
    ("events.json", "/v1/events"),
    ("settings.json", "/v1/settings"),
];
/// Endpoints that yield one text file per node. The third value is the field that holds the text, or `None`
/// for the whole response.
const TEXT_ENDPOINTS: [(&str, &str, Option<&str>); 3] = [
    ("metrics.txt", "/v1/metrics", None),
    ("log.txt", "/v1/logs", Some("lines")),
    ("configuration.txt", "/v1/settings", Some("configuration")),
];

#[derive(Debug, Subcommand)]
pub(super) enum DebugCommand {
    /// Write a .tar.gz for troubleshooting with every node's state, members, placement, metrics,
    /// configuration, recent events and log output. It includes host and service names, but no passwords,
    /// tokens or cluster secret. Exits with 3 if anything is missing.
    Bundle {
        /// Output file, which must not exist. Default: metaflow-bundle-TIME.tar.gz.
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

pub(super) async fn run(client: &Client, verb: DebugCommand) -> Result<(), Failure> {
    let DebugCommand::Bundle { file } = verb;
    let now = clock::seconds();
    let file = file.unwrap_or_else(|| PathBuf::from(format!("metaflow-bundle-{now}.tar.gz")));
    let (files, missing) = collect(client).await?;
    write(&file, &files, &missing, now)
        .map_err(|error| Failure::Usage(format!("failed to write {}: {}", file.display(), cause(&error))))?;
    let names = files.len() + 1;
    print(&format!("{}: {names} files; review the contents before sharing\n", file.display()))?;
    if missing.is_empty() { Ok(()) } else { Err(Failure::Degraded(missing.join("; "))) }
}

/// Collects the bundle's files and a list of what is missing. Fails if the target node does not respond at
/// all.
async fn collect(client: &Client) -> Result<(Vec<(String, String)>, Vec<String>), Failure> {
    let mut files = Vec::new();
    let mut missing = Missing::default();
    for (name, path) in JSON_ENDPOINTS {
        match client.get::<Value>(path).await {
            Ok(response) => {
                if let Some(problem) = node_responses::nodes(&response).problem {
                    missing.add(&problem, name);
                }
                files.push((name.to_owned(), format!("{response:#}\n")));
            }
            Err(failure @ (Failure::Unreachable(_) | Failure::Usage(_))) => return Err(failure),
            Err(failure) => missing.add(&failure.to_string(), name),
        }
    }
    for (name, path, field) in TEXT_ENDPOINTS {
        match client.get::<Value>(path).await {
            Ok(response) => {
                if let Some(problem) = node_responses::nodes(&response).problem {
                    missing.add(&problem, name);
                }
                files.extend(texts(&response, name, field));
            }
            Err(failure) => missing.add(&failure.to_string(), name),
        }
    }
    Ok((files, missing.messages()))
}

/// Reasons for missing data, each with the affected files.
#[derive(Default)]
struct Missing(Vec<(String, Vec<&'static str>)>);

impl Missing {
    fn add(&mut self, why: &str, file: &'static str) {
        match self.0.iter_mut().find(|(known, _)| known == why) {
            Some((_, files)) => files.push(file),
            None => self.0.push((why.to_owned(), vec![file])),
        }
    }

    fn messages(self) -> Vec<String> {
        self.0.into_iter().map(|(why, files)| format!("{why} (missing in {})", files.join(", "))).collect()
    }
}

/// One file for each node that responded.
fn texts(response: &Value, name: &str, field: Option<&str>) -> Vec<(String, String)> {
    let nodes = response["nodes"].as_array().into_iter().flatten();
    let named = nodes.filter_map(|node| {
        let answer = node.get("answer")?;
        let value = field.map_or(answer, |field| &answer[field]);
        let text = match value {
            Value::String(text) => text.clone(),
            Value::Array(lines) => {
                lines.iter().filter_map(Value::as_str).map(|line| format!("{line}\n")).collect()
            }
            other => format!("{other}\n"),
        };
        // Use the node's ID, because its name may contain a slash.
        Some((format!("node-{}/{name}", node["node_id"]), text))
    });
    named.collect()
}

fn cause(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::AlreadyExists => {
            "the file already exists; choose another name or remove it".to_owned()
        }
        _ => error.to_string(),
    }
}

fn write(path: &Path, files: &[(String, String)], missing: &[String], now: u32) -> std::io::Result<()> {
    // Owner-only, because the bundle reveals which hosts communicate.
    let file: File = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let about = format!(
        "MetaFlow {} debug bundle, created at {now} (Unix time).\nMissing:\n{}\n",
        env!("CARGO_PKG_VERSION"),
        if missing.is_empty() { "nothing".to_owned() } else { missing.join("\n") }
    );
    let about = ("about.txt".to_owned(), about);
    for (name, text) in [&about].into_iter().chain(files) {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now.into());
        archive.append_data(&mut header, format!("metaflow-bundle/{name}"), text.as_bytes())?;
    }
    let mut file = archive.into_inner()?.finish()?;
    file.flush()
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use serde_json::json;

    use super::*;

    #[test]
    fn each_missing_reason_is_reported_once() {
        let mut missing = Missing::default();
        for (why, file) in
            [("n3: it is dead", "wal.json"), ("slow", "doctor.json"), ("n3: it is dead", "log.txt")]
        {
            missing.add(why, file);
        }
        assert_eq!(
            missing.messages(),
            ["n3: it is dead (missing in wal.json, log.txt)", "slow (missing in doctor.json)"]
        );
    }

    #[test]
    fn bundle_round_trips_and_is_never_overwritten() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("bundle.tar.gz");
        let response = json!({ "nodes": [
            { "node_id": 1, "name": "n1", "answer": { "lines": ["one", "two"] } },
            { "node_id": 2, "name": "n2", "unanswered": "it is dead" },
        ]});
        let files = texts(&response, "log.txt", Some("lines"));
        write(&path, &files, &["n2 is dead".to_owned()], 7).unwrap();
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(File::open(&path).unwrap()));
        let mut found = Vec::new();
        for entry in archive.entries().unwrap() {
            let mut entry = entry.unwrap();
            let mut text = String::new();
            entry.read_to_string(&mut text).unwrap();
            found.push((entry.path().unwrap().display().to_string(), text));
        }
        assert!(found[0].1.contains("n2 is dead"), "{found:?}");
        assert_eq!(found[1], ("metaflow-bundle/node-1/log.txt".to_owned(), "one\ntwo\n".to_owned()));
        assert_eq!(found.len(), 2);
        assert_eq!(write(&path, &[], &[], 7).unwrap_err().kind(), std::io::ErrorKind::AlreadyExists);
    }
}
