//! `metaflow ctl debug`: collects a support bundle for troubleshooting without access to the machines.

use std::{
    fs::{File, OpenOptions},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use clap::Subcommand;
use flate2::{Compression, write::GzEncoder};
use metaflow_api::PerNode;
use metaflow_api::endpoints as v1;
use metaflow_api::inspect::{LogFilter, LogLines, NodeFilter};
use serde::Deserialize as _;
use serde_json::Value;

use crate::clock;
use crate::{Client, Failure, client::node_responses::unresponsive_nodes, output::progress, print};

/// Endpoints whose responses are added to the bundle unchanged.
const JSON_ENDPOINTS: [(&str, &str); 9] = [
    ("status.json", v1::STATUS.path),
    ("members.json", v1::MEMBERS.path),
    ("agents.json", v1::AGENTS.path),
    ("balance.json", v1::BALANCE.path),
    ("wal.json", v1::WAL.path),
    ("dictionary.json", v1::DICTIONARY_STATS.path),
    ("doctor.json", v1::DOCTOR.path),
    ("events.json", v1::EVENTS.path),
    ("settings.json", v1::SETTINGS.path),
];

#[derive(Debug, Subcommand)]
pub enum DebugCommand {
    /// Write a .tar.gz for troubleshooting with every node's state, members, placement, metrics,
    /// configuration, recent events and log output. It includes host and service names, but no passwords,
    /// tokens or cluster secret. Exits with 3 if anything is missing.
    Bundle {
        /// Output file, which must not exist. Default: metaflow-bundle-TIME.tar.gz.
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

pub(crate) async fn run(client: &Client, action: DebugCommand) -> Result<(), Failure> {
    let DebugCommand::Bundle { file } = action;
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
    let bar = progress::bar(JSON_ENDPOINTS.len() + 1);
    for (name, path) in JSON_ENDPOINTS {
        bar.set_message(name);
        match client.get::<Value>(path).await {
            Ok(response) => {
                if let Ok(nodes) = PerNode::<Value>::deserialize(&response) {
                    missing.add_unresponsive(&nodes, name);
                }
                files.push((name.to_owned(), format!("{response:#}\n")));
            }
            Err(failure @ (Failure::Unreachable(_) | Failure::Usage(_))) => return Err(failure),
            Err(failure) => missing.add(&failure.to_string(), name),
        }
        bar.inc(1);
    }
    bar.set_message("metrics, logs and configuration");
    let metrics = client.call(&v1::METRICS, &NodeFilter::default()).await;
    files.extend(texts("metrics.txt", metrics, &mut missing, |metrics| metrics));
    let logs = client.call(&v1::LOGS, &LogFilter::default()).await;
    files.extend(texts("log.txt", logs, &mut missing, log_text));
    let settings = client.call(&v1::SETTINGS, &NodeFilter::default()).await;
    files.extend(texts("configuration.txt", settings, &mut missing, |settings| settings.configuration));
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

    fn add_unresponsive<T>(&mut self, nodes: &PerNode<T>, file: &'static str) {
        if let Some(problem) = unresponsive_nodes(&nodes.unresponsive()) {
            self.add(&problem, file);
        }
    }

    fn messages(self) -> Vec<String> {
        self.0.into_iter().map(|(why, files)| format!("{why} (missing in {})", files.join(", "))).collect()
    }
}

/// One text file for each node that responded.
fn texts<T>(
    name: &'static str,
    response: Result<PerNode<T>, Failure>,
    missing: &mut Missing,
    text: fn(T) -> String,
) -> Vec<(String, String)> {
    let Ok(response) = response.inspect_err(|failure| missing.add(&failure.to_string(), name)) else {
        return Vec::new();
    };
    missing.add_unresponsive(&response, name);
    // Use the node's ID, because its name may contain a slash.
    let files = response
        .nodes
        .into_iter()
        .filter_map(|node| Some((format!("node-{}/{name}", node.node_id), text(node.response?))));
    files.collect()
}

fn log_text(log: LogLines) -> String {
    log.lines.into_iter().map(|line| line + "\n").collect()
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
    use crate::client::node_responses::typed;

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
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bundle.tar.gz");
        let response = json!({ "nodes": [
            { "node_id": 1, "name": "n1", "response": { "lines": ["one", "two"] } },
            { "node_id": 2, "name": "n2", "error": "it is dead" },
        ]});
        let files = texts("log.txt", Ok(typed(&response)), &mut Missing::default(), log_text);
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
