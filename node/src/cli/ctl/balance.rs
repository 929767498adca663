//! `metaflow ctl balance`: shows how evenly the load is distributed, and what would move if a node left or
//! joined. Read-only.

use std::fmt::Write as _;

use clap::Args;
use serde_json::Value;

use super::{
    Client, Failure,
    arguments::{Rendered, View},
    node_responses::{fetch, objects, percent},
    output::{Column, Format, Object, column, document, format_table, list},
};

const COLUMNS: [Column; 12] = [
    column("NODE", "name"),
    column("STATE", "state"),
    column("WEIGHT", "weight"),
    column("ZONE", "zone"),
    column("REGION", "region"),
    column("SHARDS", "shards"),
    column("BOUND", "bound").wide(),
    column("SHARE", "share"),
    column("SHARE EXPECTED", "expected_share"),
    column("PARTITIONS", "partitions"),
    column("AGENTS", "agents"),
    column("AGENTS EXPECTED", "agents_expected"),
];

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Simulate removing these nodes (comma-separated names or IDs).
    #[arg(long, value_name = "NODES", conflicts_with = "with")]
    without: Option<String>,
    /// Simulate adding a node with this weight.
    #[arg(long, value_name = "WEIGHT")]
    with: Option<u8>,
    /// Region of the simulated node. Default: the region of the responding node.
    #[arg(long, requires = "with")]
    region: Option<String>,
    /// Zone of the simulated node.
    #[arg(long, requires = "with")]
    zone: Option<String>,
    #[command(flatten)]
    view: View,
}

pub(super) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { without, with, region, zone, view } = arguments;
    view.run(async |format| {
        let parameters = [
            ("without", without.clone()),
            ("with", with.map(|weight| weight.to_string())),
            ("region", region.clone()),
            ("zone", zone.clone()),
        ];
        render(&fetch(client, "/v1/balance", &parameters).await?, format)
    })
    .await
}

fn render(response: &Value, format: Format) -> Result<Rendered, Failure> {
    match format {
        Format::Table | Format::Wide => {
            let mut text = spread(&response["now"], format);
            if response["then"].is_object() {
                let moves = &response["moves"];
                // Writing to a String never fails.
                let _infallible = write!(
                    text,
                    "\nwould move: {} of {} shards ({}; {} at least), {} partitions, about {} agents\n\n{}",
                    moves["shards"],
                    moves["shards_of"],
                    percent(&moves["share"]),
                    percent(&moves["share_min"]),
                    moves["partitions"],
                    moves["agents"],
                    spread(&response["then"], format)
                );
            }
            Ok(text.into())
        }
        Format::Csv => Ok(list(&objects(&response["now"]["nodes"]), &COLUMNS, format)?.into()),
        Format::Json | Format::Yaml => Ok(document(response, format)?.into()),
    }
}

fn spread(spread: &Value, format: Format) -> String {
    let nodes: Vec<Object> = objects(&spread["nodes"])
        .into_iter()
        .map(|mut node| {
            for share in ["share", "expected_share"] {
                let shown = node.get(share).map_or_else(String::new, percent);
                node.insert(share.to_owned(), shown.into());
            }
            let agents = node.get("agents_expected").and_then(Value::as_f64).unwrap_or(0.0);
            node.insert("agents_expected".to_owned(), format!("{agents:.0}").into());
            node
        })
        .collect();
    let ratio =
        |name: &str| spread[name].as_f64().map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.3}"));
    format!(
        "{}max/mean: shards {}, partitions {}, agents {}\n",
        format_table(&nodes, &COLUMNS, format),
        ratio("shards_max_to_mean"),
        ratio("partitions_max_to_mean"),
        ratio("agents_max_to_mean")
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cli::ctl::output::duplicate_headers;

    #[test]
    fn moves_are_shown_between_current_and_simulated_state() {
        let spread = |share: f64| {
            json!({
                "nodes": [{
                    "name": "n1", "state": "ready", "share": share, "expected_share": 0.5,
                    "agents": 3, "agents_expected": 2.6,
                }],
                "shards_max_to_mean": 1.01, "agents_max_to_mean": null,
            })
        };
        let moves = json!({
            "shards": 5461, "shards_of": 16384, "share": 0.3333, "share_min": 0.25,
            "partitions": 300, "agents": 2,
        });
        let response = json!({ "now": spread(0.505), "then": spread(1.0), "moves": moves });
        let text = render(&response, Format::Table).unwrap().text;
        assert!(
            text.contains("50.5 %") && text.contains("100.0 %") && text.contains("shards 1.010"),
            "{text}"
        );
        assert!(
            text.contains("5461 of 16384 shards (33.3 %; 25.0 % at least), 300 partitions, about 2 agents"),
            "{text}"
        );
        assert!(text.contains("agents -"), "{text}");
        assert_eq!(duplicate_headers(&COLUMNS), [""; 0]);
        assert!(!render(&json!({ "now": spread(1.0) }), Format::Table).unwrap().text.contains("would move"));
    }
}
