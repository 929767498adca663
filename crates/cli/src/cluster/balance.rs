//! `metaflow ctl balance`: shows how evenly the load is distributed, and what would move if a node left or
//! joined. Read-only.

use std::fmt::Write as _;

use clap::Args;
use metaflow_api::endpoints as v1;
use metaflow_api::placement::{Balance, BalanceParams, Distribution};

use crate::{
    Client, Failure,
    arguments::{Rendered, View},
    client::node_responses::{percent, row},
    output::{Column, Format, Object, column, document, format_table, list, objects},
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
pub struct Arguments {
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

pub(crate) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { without, with, region, zone, view } = arguments;
    let params = BalanceParams { without, with, region, zone };
    view.run(async |format| render(&client.call(&v1::BALANCE, &params).await?, format)).await
}

fn render(response: &Balance, format: Format) -> Result<Rendered, Failure> {
    match format {
        Format::Table | Format::Wide => {
            let mut text = spread(&response.now, format);
            if let (Some(then), Some(moves)) = (&response.then, &response.moves) {
                // Writing to a String never fails.
                let _infallible = write!(
                    text,
                    "\nwould move: {} of {} shards ({}; {} at least), {} partitions, about {} agents\n\n{}",
                    moves.shards,
                    moves.shards_of,
                    percent(moves.share),
                    percent(moves.share_min),
                    moves.partitions,
                    moves.agents,
                    spread(then, format)
                );
            }
            Ok(text.into())
        }
        Format::Csv => Ok(list(&objects(&response.now.nodes), &COLUMNS, format)?.into()),
        Format::Json | Format::Yaml => Ok(document(response, format)?.into()),
    }
}

fn spread(spread: &Distribution, format: Format) -> String {
    let nodes: Vec<Object> = spread
        .nodes
        .iter()
        .map(|node| {
            let (share, expected) = (percent(node.share), percent(node.expected_share));
            let agents = format!("{:.0}", node.agents_expected);
            row(node, [("share", &share), ("expected_share", &expected), ("agents_expected", &agents)])
        })
        .collect();
    format!(
        "{}max/mean: shards {:.3}, partitions {:.3}, agents {}\n",
        format_table(&nodes, &COLUMNS, format),
        spread.shards_max_to_mean,
        spread.partitions_max_to_mean,
        spread.agents_max_to_mean.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.3}"))
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::client::node_responses::typed;
    use crate::output::duplicate_headers;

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
        let text = render(&typed(&response), Format::Table).unwrap().text;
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
        assert!(
            !render(&typed(&json!({ "now": spread(1.0) })), Format::Table)
                .unwrap()
                .text
                .contains("would move")
        );
    }
}
