//! `metaflow ctl member reachability`: a connectivity matrix of the nodes.

use std::collections::BTreeSet;

use metaflow_api::NoParams;
use metaflow_api::cluster::Reachability;
use metaflow_api::endpoints as v1;

use crate::{
    Client, Failure,
    arguments::Rendered,
    output::{Format, csv_line, document, table},
};

/// Shown in a cell in place of the error, which would make the table too wide. Errors are listed below the
/// table.
const CELL_ERROR: &str = "no";

pub(super) async fn fetch(client: &Client, format: Format) -> Result<Rendered, Failure> {
    let rows = client.call(&v1::CLUSTER_REACHABILITY, &NoParams {}).await?;
    let (cells, problems) = matrix(&rows);
    let text = match format {
        Format::Json | Format::Yaml => document(&rows, format)?,
        Format::Csv => pairs(&rows),
        Format::Table | Format::Wide => table::aligned(&cells[0], &cells[1..]),
    };
    Ok(Rendered { text, problem: (!problems.is_empty()).then(|| problems.join("\n  ")) })
}

/// CSV output with one line per pair of nodes. An unresponsive node gets one line with the reason.
fn pairs(rows: &[Reachability]) -> String {
    let mut out = csv_line(["from", "to", "milliseconds", "error"].map(str::to_owned).into_iter());
    for row in rows {
        let from = &row.name;
        if let Some(why) = row.error.clone() {
            out += &csv_line([from.clone(), String::new(), String::new(), why].into_iter());
        }
        for other in &row.reaches {
            let milliseconds = other.milliseconds.map_or_else(String::new, |figure| format!("{figure:.3}"));
            let cells =
                [from.clone(), other.name.clone(), milliseconds, other.error.clone().unwrap_or_default()];
            out += &csv_line(cells.into_iter());
        }
    }
    out
}

/// The table with its header, and a list of problems.
fn matrix(rows: &[Reachability]) -> (Vec<Vec<String>>, Vec<String>) {
    let targets = rows.iter().flat_map(|row| &row.reaches).map(|to| (to.node_id, &to.name));
    let columns: BTreeSet<_> = rows.iter().map(|row| (row.node_id, &row.name)).chain(targets).collect();
    let header = ["FROM".to_owned()].into_iter().chain(columns.iter().map(|(_, name)| (*name).clone()));
    let mut cells = vec![header.collect()];
    let mut problems = Vec::new();
    for row in rows {
        let from = &row.name;
        if let Some(why) = row.error.clone() {
            // The reason may already contain the node's name.
            let is_named = why.starts_with(&format!("node {from} "));
            problems.push(if is_named { why } else { format!("{from}: {why}") });
        }
        let cell = |(node_id, to): &(u16, &String)| {
            let Some(other) = row.reaches.iter().find(|other| other.node_id == *node_id) else {
                return if *node_id == row.node_id { "-" } else { "?" }.to_owned();
            };
            match other.milliseconds {
                Some(milliseconds) => format!("{milliseconds:.1} ms"),
                None => {
                    problems.push(format!(
                        "{from} cannot reach {to}: {}",
                        other.error.as_deref().unwrap_or_default()
                    ));
                    CELL_ERROR.to_owned()
                }
            }
        };
        cells.push([from.clone()].into_iter().chain(columns.iter().map(cell).collect::<Vec<_>>()).collect());
    }
    (cells, problems)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_show_latency_or_unreachable() {
        let rows = r#"[
            {"node_id":1,"name":"n1","error":null,"reaches":[
                {"node_id":2,"name":"n2","milliseconds":1.24,"error":null},
                {"node_id":3,"name":"n3","milliseconds":null,"error":"connection refused"}]},
            {"node_id":2,"name":"n2","error":"no answer in time","reaches":[]},
            {"node_id":3,"name":"n3","error":"node n3 is dead","reaches":[]}
        ]"#;
        let rows = serde_json::from_str::<Vec<Reachability>>(rows).unwrap();
        let (cells, problems) = matrix(&rows);
        assert_eq!(
            cells,
            [
                vec!["FROM", "n1", "n2", "n3"],
                vec!["n1", "-", "1.2 ms", "no"],
                vec!["n2", "?", "-", "?"],
                vec!["n3", "?", "?", "-"],
            ]
        );
        assert_eq!(
            problems,
            ["n1 cannot reach n3: connection refused", "n2: no answer in time", "node n3 is dead"]
        );
        assert_eq!(
            pairs(&rows),
            "from,to,milliseconds,error\r\nn1,n2,1.240,\r\nn1,n3,,connection refused\r\nn2,,,no answer in \
             time\r\nn3,,,node n3 is dead\r\n"
        );
    }
}
