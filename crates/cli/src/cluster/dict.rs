//! `metaflow ctl dict`: looks up and verifies tag values and their IDs.

use clap::Subcommand;
use metaflow_api::PerNode;
use metaflow_api::dictionary::{
    DictionaryStats, Lookup, LookupParams, Resolution, ResolveParams, TagKind, Verification, VerifyParams,
};
use metaflow_api::endpoints as v1;
use metaflow_api::inspect::NodeFilter;

use crate::{
    Client, Failure,
    arguments::{Rendered, View},
    client::node_responses::{percent, row, unresponsive_nodes},
    output::{Column, Format, Object, column, document, format_table, list, objects},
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
    column("AMBIGUOUS IDS", "store.compared.ambiguous_ids.count"),
    column("NOT STORED", "store.compared.missing.count"),
    column("UNRESOLVED IDS", "store.unresolved.count"),
    column("CONFLICTS", "store.conflicts"),
];

#[derive(Debug, Subcommand)]
pub enum DictCommand {
    /// Show the number of tag values and aliases by kind and node, and how much of each ID range is used.
    Stats {
        #[command(flatten)]
        view: View,
    },
    /// Show a tag value's IDs, its partition and the nodes that hold it.
    Lookup {
        /// Tag kind, e.g. process, host or endpoint. An unknown kind lists all kinds.
        kind: TagKind,
        /// The full value as stored. Case-sensitive.
        name: String,
        #[command(flatten)]
        view: View,
    },
    /// Show the tag value of an ID on each node and in ClickHouse.
    Resolve {
        /// Tag kind, e.g. process, host or endpoint.
        kind: TagKind,
        /// The ID to resolve.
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

pub(crate) async fn run(client: &Client, action: DictCommand) -> Result<(), Failure> {
    match action {
        DictCommand::Stats { view } => {
            let params = NodeFilter::default();
            view.run(async |format| stats(&client.call(&v1::DICTIONARY_STATS, &params).await?, format)).await
        }
        DictCommand::Lookup { kind, name, view } => {
            let params = LookupParams { kind, name };
            view.run(async |format| lookup(&client.call(&v1::DICTIONARY_LOOKUP, &params).await?, format))
                .await
        }
        DictCommand::Resolve { kind, id, view } => {
            let params = ResolveParams { kind, id };
            view.run(async |format| resolve(&client.call(&v1::DICTIONARY_RESOLVE, &params).await?, format))
                .await
        }
        DictCommand::Verify { hours, view } => {
            let params = VerifyParams { hours: Some(hours) };
            view.run(async |format| verify(&client.call(&v1::DICTIONARY_VERIFY, &params).await?, format))
                .await
        }
    }
}

fn stats(response: &PerNode<DictionaryStats>, format: Format) -> Result<Rendered, Failure> {
    let problem = unresponsive_nodes(&response.unresponsive());
    let mut rows: Vec<Object> = Vec::new();
    let mut notes = String::new();
    for (node, stats) in response.responses() {
        for kind in &stats.kinds {
            let used = percent(kind.used_share);
            if kind.is_half_used {
                notes += &format!(
                    "warning: {node} has used {used} of its {} IDs: plan a new node_id for it\n",
                    kind.kind
                );
            }
            rows.push(row(kind, [("node", node), ("used", &used)]));
        }
    }
    let text = match format {
        Format::Table | Format::Wide => format_table(&rows, &STATS_COLUMNS, format) + &notes,
        Format::Csv => list(&rows, &STATS_COLUMNS, format)?,
        Format::Json | Format::Yaml => document(response, format)?,
    };
    Ok(Rendered { text, problem })
}

fn lookup(response: &Lookup, format: Format) -> Result<Rendered, Failure> {
    let problem = unresponsive_nodes(&response.unresponsive).or_else(|| {
        response.canonical_id.is_none().then(|| "none of the responding nodes knows this name".to_owned())
    });
    if matches!(format, Format::Json | Format::Yaml) {
        return Ok(Rendered { text: document(response, format)?, problem });
    }
    let rows: Vec<Object> = response
        .nodes
        .iter()
        .map(|node| {
            let known: Vec<String> = node.ids.iter().map(|id| id.id.to_string()).collect();
            let stored =
                format!("{} of {}", node.ids.iter().filter(|id| id.is_stored).count(), node.ids.len());
            let mut row = row(node, [("known", &known.join(",")), ("stored", &stored)]);
            row.remove("ids");
            row
        })
        .collect();
    if format == Format::Csv {
        return Ok(Rendered { text: list(&rows, &LOOKUP_COLUMNS, format)?, problem });
    }
    let replicas = match response.replicas.as_slice() {
        [] => "no replicas".to_owned(),
        replicas => format!("replicas {}", replicas.join(",")),
    };
    let text = format!(
        "{} {:?}: {}, partition {} on {}, {}\n\n{}",
        response.kind,
        response.name,
        response.canonical_id.map_or_else(|| "no id".to_owned(), |id| format!("id {id}")),
        response.partition,
        response.owner.as_deref().unwrap_or("no node"),
        replicas,
        format_table(&rows, &LOOKUP_COLUMNS, format)
    );
    Ok(Rendered { text, problem })
}

fn resolve(response: &Resolution, format: Format) -> Result<Rendered, Failure> {
    let names = response.names.len();
    let problem = unresponsive_nodes(&response.unresponsive).or_else(|| match names {
        0 => Some("this ID is unknown to the responding nodes and to ClickHouse".to_owned()),
        1 => None,
        _ => {
            Some("the ID has several names, which must never happen: run metaflow ctl dict verify".to_owned())
        }
    });
    let nodes = objects(&response.nodes);
    match format {
        Format::Json | Format::Yaml => return Ok(Rendered { text: document(response, format)?, problem }),
        Format::Csv => return Ok(Rendered { text: list(&nodes, &RESOLVE_COLUMNS, format)?, problem }),
        Format::Table | Format::Wide => {}
    }
    let names: Vec<String> = response.names.iter().map(|name| format!("{name:?}")).collect();
    let text = format!(
        "{} {}: {}, allocated by {}\n\n{}",
        response.kind,
        response.id,
        if names.is_empty() { "no name".to_owned() } else { names.join(" and ") },
        response.assigned_by.as_deref().unwrap_or("no node"),
        format_table(&nodes, &RESOLVE_COLUMNS, format)
    );
    Ok(Rendered { text, problem })
}

fn verify(response: &Verification, format: Format) -> Result<Rendered, Failure> {
    let differs = (!response.is_consistent)
        .then(|| "the dictionary is inconsistent between the nodes and ClickHouse".to_owned());
    let problem = unresponsive_nodes(&response.unresponsive).or(differs);
    let nodes = objects(&response.nodes);
    match format {
        Format::Json | Format::Yaml => return Ok(Rendered { text: document(response, format)?, problem }),
        Format::Csv => return Ok(Rendered { text: list(&nodes, &VERIFY_COLUMNS, format)?, problem }),
        Format::Table | Format::Wide => {}
    }
    let mut text = format_table(&nodes, &VERIFY_COLUMNS, format);
    // Without every node's response, a count of zero would read as success.
    if response.unresponsive.is_empty() || response.differing.count > 0 {
        text += &format!(
            "{} of {} partitions differ between replicas\n",
            response.differing.count, response.partitions
        );
    }
    let mut findings = vec![("replicas differ", &response.differing)];
    for node in &response.nodes {
        findings.push(("ambiguous IDs", &node.store.compared.ambiguous_ids));
        findings.push(("not in ClickHouse", &node.store.compared.missing));
        findings.push(("no name", &node.store.unresolved));
    }
    for (what, found) in findings {
        for example in &found.examples {
            text += &format!("{what}: {example}\n");
        }
    }
    Ok(Rendered { text, problem })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::client::node_responses::typed;

    #[test]
    fn warns_about_half_used_ranges() {
        let kind = |share: f64| {
            json!({
                "kind": "pod", "names": 3, "aliases": 1,
                "used_share": share, "is_half_used": share >= 0.5,
            })
        };
        let response = json!({ "nodes": [
            { "name": "n1", "response": { "kinds": [kind(0.6)] } },
            { "name": "n2", "response": { "kinds": [kind(0.1)] } },
        ]});
        let text = stats(&typed(&response), Format::Table).unwrap().text;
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
            "unresponsive": [],
        });
        let Rendered { text, problem } = lookup(&typed(&response), Format::Table).unwrap();
        assert!(text.starts_with("host \"web\": id 5, partition 9 on n1, replicas n2,n3\n"), "{text}");
        assert!(text.contains("5,8") && text.contains("1 of 2") && problem.is_none(), "{text}");
        let csv = lookup(&typed(&response), Format::Csv).unwrap().text;
        assert_eq!(csv, "holds,known,name,node_id,stored\r\ntrue,\"5,8\",n1,0,1 of 2\r\n");
        let unknown = json!({
            "kind": "host", "name": "web", "partition": 9, "owner": "n1", "replicas": [], "nodes": [],
        });
        let text = lookup(&typed(&unknown), Format::Table).unwrap().text;
        assert!(text.starts_with("host \"web\": no id, partition 9 on n1, no replicas\n"), "{text}");
        assert!(
            lookup(&typed(&json!({})), Format::Table).unwrap().problem.unwrap().contains("knows this name")
        );

        let response = json!({
            "kind": "host", "id": 5, "names": ["web"], "assigned_by": "n1",
            "nodes": [{ "name": "n1", "is_known": true }],
        });
        let shown = resolve(&typed(&response), Format::Table).unwrap();
        assert!(shown.text.starts_with("host 5: \"web\", allocated by n1\n") && shown.problem.is_none());
        assert!(
            resolve(&typed(&json!({ "names": ["a", "b"] })), Format::Json)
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
                "ambiguous_ids": { "count": 1, "examples": ["host 5: \"a\" here"] },
                "missing": { "count": 0, "examples": [] },
            },
            "unresolved": { "count": 0, "examples": [] }, "conflicts": 0,
        });
        let response = json!({
            "is_consistent": false, "partitions": 1024,
            "differing": { "count": 1, "examples": ["partition 3"] },
            "nodes": [{ "name": "n1", "store": store }], "unresponsive": [],
        });
        let Rendered { text, problem } = verify(&typed(&response), Format::Table).unwrap();
        assert!(
            text.contains("1 of 1024 partitions differ") && text.contains("ambiguous IDs: host 5"),
            "{text}"
        );
        assert!(text.contains("replicas differ: partition 3") && problem.is_some(), "{text}");
    }
}
