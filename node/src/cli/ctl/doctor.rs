//! `metaflow doctor`: diagnoses problems with the nodes, their machines and their stores, and suggests
//! fixes.

use clap::Args;
use serde_json::Value;

use super::{
    Client, Failure,
    arguments::{Rendered, View},
    node_responses::{NodeResponses, fetch, nodes, objects},
    output::{Column, Format, Object, column, document, format_table, list},
};

const COLUMNS: [Column; 4] =
    [column("NODE", "node"), column("HEALTH", "health"), column("CHECK", "check"), column("FOUND", "found")];

#[derive(Debug, Args)]
pub(crate) struct Arguments {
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
pub(super) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { node, problems, view } = arguments;
    view.run(async |format| {
        render(&fetch(client, "/v1/doctor", &[("node", node.clone())]).await?, problems, format)
    })
    .await
}

fn render(response: &Value, problems: bool, format: Format) -> Result<Rendered, Failure> {
    let NodeResponses { responses, problem } = nodes(response);
    let mut checks: Vec<Object> = Vec::new();
    for answer in &responses {
        for mut check in objects(answer.get("checks").unwrap_or(&Value::Null)) {
            check.insert("node".to_owned(), answer.get("node").cloned().unwrap_or_default());
            checks.push(check);
        }
    }
    let count = |health: &str| checks.iter().filter(|check| field(check, "health") == health).count();
    let (warned, failed) = (count("warn"), count("fail"));
    checks.retain(|check| !problems || field(check, "health") != "ok");
    let failed = match failed {
        0 => None,
        1 => Some("1 check failed".to_owned()),
        several => Some(format!("{several} checks failed")),
    };
    let problem = problem.into_iter().chain(failed).reduce(|a, b| format!("{b}; {a}"));
    let text = match format {
        Format::Table | Format::Wide => {
            let unhealthy = checks.iter().filter(|check| field(check, "health") != "ok");
            let advice: String = unhealthy
                .map(|check| {
                    format!(
                        "{}: {}: {}\n",
                        field(check, "node"),
                        field(check, "check"),
                        field(check, "advice")
                    )
                })
                .collect();
            let advice = if advice.is_empty() {
                advice
            } else {
                format!("\nWhat to do (warnings: {warned}):\n{advice}")
            };
            format_table(&checks, &COLUMNS, format) + &advice
        }
        Format::Csv => list(&checks, &COLUMNS, format)?,
        Format::Json | Format::Yaml => document(response, format)?,
    };
    Ok(Rendered { text, problem })
}

fn field<'a>(check: &'a Object, name: &str) -> &'a str {
    check.get(name).and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn response(health: &str) -> Value {
        let checks = json!([
            { "check": "store", "health": "ok", "found": "it answers", "advice": "" },
            { "check": "disk space", "health": health, "found": "1 MiB is free", "advice": "make room" },
        ]);
        json!({ "nodes": [{ "name": "n1", "answer": { "checks": checks } }] })
    }

    #[test]
    fn problems_come_with_advice() {
        let Rendered { text, problem } = render(&response("fail"), false, Format::Table).unwrap();
        assert!(text.contains("n1    ok      store       it answers"), "{text}");
        assert!(text.ends_with("n1: disk space: make room\n"), "{text}");
        assert_eq!(problem.as_deref(), Some("1 check failed"));
        let Rendered { text, problem } = render(&response("warn"), true, Format::Table).unwrap();
        assert!(!text.contains("it answers") && problem.is_none(), "a warning is no failure: {text}");
        assert!(!render(&response("ok"), false, Format::Table).unwrap().text.contains("What to do"));
    }
}
