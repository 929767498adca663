//! `metaflow doctor`: diagnoses problems with the nodes, their machines and their stores, and suggests
//! fixes.

use clap::Args;
use metaflow_api::PerNode;
use metaflow_api::endpoints as v1;
use metaflow_api::inspect::{DoctorReport, Health, NodeFilter};

use crate::{
    Client, Failure,
    arguments::{Rendered, View},
    client::node_responses::{row, unresponsive_nodes},
    output::{Column, Format, column, document, format_table, list},
};

const COLUMNS: [Column; 4] =
    [column("NODE", "node"), column("HEALTH", "health"), column("CHECK", "check"), column("FOUND", "found")];

#[derive(Debug, Args)]
pub struct Arguments {
    /// Only check this node, by name or ID.
    #[arg(long)]
    node: Option<String>,
    /// Only show problems.
    #[arg(long)]
    problems: bool,
    #[command(flatten)]
    view: View,
}

/// Prints the results of all checks. Exits with 3 if a check failed or a node did not respond.
pub(crate) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { node, problems, view } = arguments;
    let filter = NodeFilter { node };
    view.run(async |format| render(&client.call(&v1::DOCTOR, &filter).await?, problems, format)).await
}

fn render(response: &PerNode<DoctorReport>, problems: bool, format: Format) -> Result<Rendered, Failure> {
    let checks = || {
        response.responses().flat_map(|(node, report)| report.checks.iter().map(move |check| (node, check)))
    };
    let count = |health| checks().filter(|(_, check)| check.health == health).count();
    let (warned, failed) = (count(Health::Warn), count(Health::Fail));
    let shown = checks().filter(|(_, check)| !problems || check.health != Health::Ok);
    let rows: Vec<_> = shown.map(|(node, check)| row(check, [("node", node)])).collect();
    let problem = unresponsive_nodes(&response.unresponsive());
    let failed = match failed {
        0 => None,
        1 => Some("1 check failed".to_owned()),
        several => Some(format!("{several} checks failed")),
    };
    let problem = problem.into_iter().chain(failed).reduce(|a, b| format!("{b}; {a}"));
    let text = match format {
        Format::Table | Format::Wide => {
            let advice: String = checks()
                .filter(|(_, check)| check.health != Health::Ok)
                .map(|(node, check)| format!("{node}: {}: {}\n", check.check, check.advice))
                .collect();
            let advice = if advice.is_empty() {
                advice
            } else {
                format!("\nWhat to do (warnings: {warned}):\n{advice}")
            };
            format_table(&rows, &COLUMNS, format) + &advice
        }
        Format::Csv => list(&rows, &COLUMNS, format)?,
        Format::Json | Format::Yaml => document(response, format)?,
    };
    Ok(Rendered { text, problem })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::client::node_responses::typed;

    fn response(health: &str) -> Value {
        let checks = json!([
            { "check": "store", "health": "ok", "found": "it answers", "advice": "" },
            { "check": "disk space", "health": health, "found": "1 MiB is free", "advice": "make room" },
        ]);
        json!({ "nodes": [{ "name": "n1", "response": { "checks": checks } }] })
    }

    #[test]
    fn problems_come_with_advice() {
        let Rendered { text, problem } = render(&typed(&response("fail")), false, Format::Table).unwrap();
        assert!(text.contains("n1    ok      store       it answers"), "{text}");
        assert!(text.ends_with("n1: disk space: make room\n"), "{text}");
        assert_eq!(problem.as_deref(), Some("1 check failed"));
        let Rendered { text, problem } = render(&typed(&response("warn")), true, Format::Table).unwrap();
        assert!(!text.contains("it answers") && problem.is_none(), "a warning is no failure: {text}");
        assert!(!render(&typed(&response("ok")), false, Format::Table).unwrap().text.contains("What to do"));
    }
}
