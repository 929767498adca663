//! `metaflow ctl dict`: looks up and verifies tag values and their IDs.

use clap::Subcommand;
use serde_json::Value;

use super::{
    Client, Failure,
    arguments::{Rendered, View},
    node_responses::{NodeResponses, fetch, nodes, objects, percent, text, unresponsive_nodes},
    output::{Column, Format, Object, column, document, format_table, list, text as cell},
};

const STATS_COLUMNS: [Column; 7] = [
    column("NODE", "node"),
    column("KIND", "kind"),
    column("NAMES", "names"),
    column("ALIASES", "aliases"),
    column("IDS USED", "used"),
    column("OVERFLOWED", "overflowed"),
    column("HIGHEST ID", "highest_id").wide(),
];
const LOOKUP_COLUMNS: [Column; 4] =
    [column("NODE", "name"), column("HOLDS", "holds"), column("IDS", "known"), column("STORED", "stored")];
const RESOLVE_COLUMNS: [Column; 4] = [
    column("NODE", "name"),
    column("KNOWN", "is_known"),
    column("STORED", "is_stored"),
    column("CANONICAL", "canonical_id"),
];
const VERIFY_COLUMNS: [Column; 7] = [
    column("NODE", "name"),
    column("ENTRIES", "store.compared.entries"),
    column("PENDING", "store.compared.pending"),
    column("AMBIGUOUS IDS", "store.compared.two_names.count"),
    column("NOT STORED", "store.compared.missing.count"),
    column("UNRESOLVED IDS", "store.unresolved.count"),
    column("CONFLICTS", "store.conflicts"),
];

#[derive(Debug, Subcommand)]
pub(super) enum DictCommand {
    /// Show the number of tag values and aliases by kind and node, and how much of each ID range is used.
    Stats {
        #[command(flatten)]
        view: View,
    },
    /// Show a tag value's IDs, its partition and the nodes that hold it.
    Lookup {
        /// Tag kind, e.g. process, host or endpoint. An unknown kind lists all kinds.
        kind: String,
        /// The full value as stored. Case-sensitive.
        name: String,
        #[command(flatten)]
        view: View,
    },
    /// Show the tag value of an ID on each node and in ClickHouse.
    Resolve {
        kind: String,
        id: u32,
        #[command(flatten)]
        view: View,
    },
    /// Compare the dictionary between nodes and with ClickHouse, and resolve the IDs in stored rows. Exits
    /// with 3 on any mismatch.
    Verify {
        /// Check the IDs in the rows of the last this many hours.
        #[arg(long, default_value_t = 1)]
        hours: u32,
        #[command(flatten)]
        view: View,
    },
}

pub(super) async fn run(client: &Client, verb: DictCommand) -> Result<(), Failure> {
    match verb {
        DictCommand::Stats { view } => {
            view.run(async |format| stats(&fetch(client, "/v1/dictionary/stats", &[]).await?, format)).await
        }
        DictCommand::Lookup { kind, name, view } => {
            view.run(async |format| {
                let parameters = [("kind", Some(kind.clone())), ("name", Some(name.clone()))];
                lookup(&fetch(client, "/v1/dictionary/lookup", &parameters).await?, format)
            })
            .await
        }
        DictCommand::Resolve { kind, id, view } => {
            view.run(async |format| {
                let parameters = [("kind", Some(kind.clone())), ("id", Some(id.to_string()))];
                resolve(&fetch(client, "/v1/dictionary/resolve", &parameters).await?, format)
            })
            .await
        }
        DictCommand::Verify { hours, view } => {
            view.run(async |format| {
                verify(
                    &fetch(client, "/v1/dictionary/verify", &[("hours", Some(hours.to_string()))]).await?,
                    format,
                )
            })
            .await
        }
    }
}

fn stats(response: &Value, format: Format) -> Result<Rendered, Failure> {
    let NodeResponses { responses, problem } = nodes(response);
    let mut rows: Vec<Object> = Vec::new();
    let mut notes = String::new();
    for answer in &responses {
        for mut kind in objects(answer.get("kinds").unwrap_or(&Value::Null)) {
            kind.insert("node".to_owned(), answer.get("node").cloned().unwrap_or_default());
            kind.insert(
                "used".to_owned(),
                percent(&kind.get("used_share").cloned().unwrap_or_default()).into(),
            );
            if kind.get("is_half_used") == Some(&Value::Bool(true)) {
                notes += &format!(
                    "warning: {} has used {} of its {} IDs: plan a new node_id for it\n",
                    cell(&kind["node"]),
                    cell(&kind["used"]),
                    kind.get("kind").map_or_else(String::new, cell)
                );
            }
            rows.push(kind);
        }
    }
    let text = match format {
        Format::Table | Format::Wide => format_table(&rows, &STATS_COLUMNS, format) + &notes,
        Format::Csv => list(&rows, &STATS_COLUMNS, format)?,
        Format::Json | Format::Yaml => document(response, format)?,
    };
    Ok(Rendered { text, problem })
}

fn lookup(response: &Value, format: Format) -> Result<Rendered, Failure> {
    let problem = unresponsive_nodes(response).or_else(|| {
        response["canonical_id"].is_null().then(|| "none of the responding nodes knows this name".to_owned())
    });
    if matches!(format, Format::Json | Format::Yaml) {
        return Ok(Rendered { text: document(response, format)?, problem });
    }
    let rows: Vec<Object> = objects(&response["nodes"])
        .into_iter()
        .map(|mut node| {
            let ids = objects(&node.remove("ids").unwrap_or_default());
            let known: Vec<String> = ids.iter().filter_map(|id| id.get("id").map(cell)).collect();
            let stored = ids.iter().filter(|id| id.get("is_stored") == Some(&Value::Bool(true))).count();
            node.insert("known".to_owned(), known.join(",").into());
            node.insert("stored".to_owned(), format!("{stored} of {}", ids.len()).into());
            node
        })
        .collect();
    if format == Format::Csv {
        return Ok(Rendered { text: list(&rows, &LOOKUP_COLUMNS, format)?, problem });
    }
    let describe = |value: &Value, word: &str| match value {
        Value::Null => format!("no {word}"),
        Value::Array(none) if none.is_empty() => format!("no {word}"),
        value => format!("{word} {}", cell(value)),
    };
    let text = format!(
        "{} {:?}: {}, partition {} on {}, {}\n\n{}",
        text(response, "kind"),
        text(response, "name"),
        describe(&response["canonical_id"], "id"),
        response["partition"],
        response["owner"].as_str().unwrap_or("no node"),
        describe(&response["replicas"], "replicas"),
        format_table(&rows, &LOOKUP_COLUMNS, format)
    );
    Ok(Rendered { text, problem })
}

fn resolve(response: &Value, format: Format) -> Result<Rendered, Failure> {
    let names = response["names"].as_array().map_or(0, Vec::len);
    let problem = unresponsive_nodes(response).or_else(|| match names {
        0 => Some("this ID is unknown to the responding nodes and to ClickHouse".to_owned()),
        1 => None,
        _ => {
            Some("the ID has several names, which must never happen: run metaflow ctl dict verify".to_owned())
        }
    });
    let nodes = objects(&response["nodes"]);
    match format {
        Format::Json | Format::Yaml => return Ok(Rendered { text: document(response, format)?, problem }),
        Format::Csv => return Ok(Rendered { text: list(&nodes, &RESOLVE_COLUMNS, format)?, problem }),
        Format::Table | Format::Wide => {}
    }
    let names: Vec<String> =
        response["names"].as_array().into_iter().flatten().map(|name| format!("{:?}", cell(name))).collect();
    let text = format!(
        "{} {}: {}, allocated by {}\n\n{}",
        text(response, "kind"),
        response["id"],
        if names.is_empty() { "no name".to_owned() } else { names.join(" and ") },
        response["given_by"].as_str().unwrap_or("no node"),
        format_table(&nodes, &RESOLVE_COLUMNS, format)
    );
    Ok(Rendered { text, problem })
}

fn verify(response: &Value, format: Format) -> Result<Rendered, Failure> {
    let differs = (response["is_fine"] != true)
        .then(|| "the dictionary is inconsistent between the nodes and ClickHouse".to_owned());
    let problem = unresponsive_nodes(response).or(differs);
    let nodes = objects(&response["nodes"]);
    match format {
        Format::Json | Format::Yaml => return Ok(Rendered { text: document(response, format)?, problem }),
        Format::Csv => return Ok(Rendered { text: list(&nodes, &VERIFY_COLUMNS, format)?, problem }),
        Format::Table | Format::Wide => {}
    }
    let mut text = format_table(&nodes, &VERIFY_COLUMNS, format);
    text += &format!(
        "{} of {} partitions differ between replicas\n",
        response["differing"]["count"], response["partitions"]
    );
    let mut findings = vec![("replicas differ", &response["differing"])];
    for node in response["nodes"].as_array().into_iter().flatten() {
        findings.push(("two names", &node["store"]["compared"]["two_names"]));
        findings.push(("not in ClickHouse", &node["store"]["compared"]["missing"]));
        findings.push(("no name", &node["store"]["unresolved"]));
    }
    for (what, found) in findings {
        for example in found["examples"].as_array().into_iter().flatten() {
            text += &format!("{what}: {}\n", cell(example));
        }
    }
    Ok(Rendered { text, problem })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn warns_about_half_used_ranges() {
        let kind = |share: f64| {
            json!({
                "kind": "pod", "names": 3, "aliases": 1,
                "used_share": share, "is_half_used": share >= 0.5,
            })
        };
        let response = json!({ "nodes": [
            { "name": "n1", "answer": { "kinds": [kind(0.6)] } },
            { "name": "n2", "answer": { "kinds": [kind(0.1)] } },
        ]});
        let text = stats(&response, Format::Table).unwrap().text;
        assert!(text.contains("warning: n1 has used 60.0 % of its pod IDs"), "{text}");
        assert_eq!((text.lines().count(), text.matches("warning").count()), (4, 1), "{text}");
    }

    #[test]
    fn lookup_and_resolve_list_the_nodes() {
        let response = json!({
            "kind": "host", "name": "web", "canonical_id": 5, "partition": 9,
            "owner": "n1", "replicas": ["n2", "n3"],
            "nodes": [{ "name": "n1", "holds": true, "ids": [
                { "id": 5, "is_stored": true },
                { "id": 8, "is_stored": false },
            ] }],
            "unanswered": [],
        });
        let Rendered { text, problem } = lookup(&response, Format::Table).unwrap();
        assert!(text.starts_with("host \"web\": id 5, partition 9 on n1, replicas n2,n3\n"), "{text}");
        assert!(text.contains("5,8") && text.contains("1 of 2") && problem.is_none(), "{text}");
        let csv = lookup(&response, Format::Csv).unwrap().text;
        assert_eq!(csv, "holds,known,name,stored\r\ntrue,\"5,8\",n1,1 of 2\r\n");
        let unknown = json!({
            "kind": "host", "name": "web", "partition": 9, "owner": "n1", "replicas": [], "nodes": [],
        });
        let text = lookup(&unknown, Format::Table).unwrap().text;
        assert!(text.starts_with("host \"web\": no id, partition 9 on n1, no replicas\n"), "{text}");
        assert!(lookup(&json!({}), Format::Table).unwrap().problem.unwrap().contains("knows this name"));

        let response = json!({
            "kind": "host", "id": 5, "names": ["web"], "given_by": "n1",
            "nodes": [{ "name": "n1", "is_known": true }],
        });
        let shown = resolve(&response, Format::Table).unwrap();
        assert!(shown.text.starts_with("host 5: \"web\", allocated by n1\n") && shown.problem.is_none());
        assert!(
            resolve(&json!({ "names": ["a", "b"] }), Format::Json)
                .unwrap()
                .problem
                .unwrap()
                .contains("several")
        );
    }

    #[test]
    fn mismatches_are_reported_with_examples() {
        let store = json!({
            "compared": {
                "entries": 7, "pending": 0,
                "two_names": { "count": 1, "examples": ["host 5: \"a\" here"] },
                "missing": { "count": 0, "examples": [] },
            },
            "unresolved": { "count": 0, "examples": [] }, "conflicts": 0,
        });
        let response = json!({
            "is_fine": false, "partitions": 1024,
            "differing": { "count": 1, "examples": ["partition 3"] },
            "nodes": [{ "name": "n1", "store": store }], "unanswered": [],
        });
        let Rendered { text, problem } = verify(&response, Format::Table).unwrap();
        assert!(text.contains("1 of 1024 partitions differ") && text.contains("two names: host 5"), "{text}");
        assert!(text.contains("replicas differ: partition 3") && problem.is_some(), "{text}");
    }
}
