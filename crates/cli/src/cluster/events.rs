//! `metaflow ctl events`: shows recent cluster events and optionally follows new ones.

use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use metaflow_api::PerNode;
use metaflow_api::endpoints as v1;
use metaflow_api::inspect::{EventFilter, EventKind, EventPage};
use serde_json::Value;

use crate::{
    Client, Failure,
    client::node_responses::{row, unresponsive_nodes},
    output::{Column, Format, Object, column, csv_with_fields, document, list, table},
    print, print_error,
};

/// Polling interval for new events.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const COLUMNS: [Column; 5] = [
    column("TIME", "time"),
    column("NODE", "node"),
    column("KIND", "kind"),
    column("SUBJECT", "subject"),
    column("MESSAGE", "text"),
];
/// The CSV columns are fixed, because later output has no header.
const CSV_FIELDS: [&str; 6] = ["time", "time_ms", "node", "kind", "subject", "text"];

#[derive(Debug, Args)]
pub struct Arguments {
    /// Keep printing new events until interrupted.
    #[arg(short, long)]
    follow: bool,
    /// Only events of this kind: node, member, drain, refusal, store, wal, agent, config, dictionary.
    #[arg(long)]
    kind: Option<EventKind>,
    /// Only events recorded by this node, by name or ID.
    #[arg(long)]
    node: Option<String>,
    /// Maximum number of events per node.
    #[arg(long, default_value_t = 100)]
    limit: usize,
    /// Output format. json prints one object per line, even without --follow.
    #[arg(short = 'o', long = "output", value_enum, default_value = "table", value_name = "FORMAT")]
    format: Format,
}

pub(crate) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { follow, kind, node, limit, format } = arguments;
    let mut filter = EventFilter { node, kind, limit: Some(limit), after: None };
    loop {
        match client.call(&v1::EVENTS, &filter).await {
            Ok(response) => {
                let problem = unresponsive_nodes(&response.unresponsive());
                print(&render(&response, filter.after.is_none(), format)?)?;
                if !follow {
                    return problem.map_or(Ok(()), |problem| Err(Failure::Degraded(problem)));
                }
                filter.after = Some(next(&response, filter.after.as_deref()));
            }
            // The node may just be restarting, so keep retrying.
            Err(failure @ (Failure::Unreachable(_) | Failure::Degraded(_)))
                if follow && filter.after.is_some() =>
            {
                print_error(&failure);
            }
            Err(failure) => return Err(failure),
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = tokio::signal::ctrl_c() => return Ok(()),
        }
    }
}

/// The events of all nodes, sorted by time. Clock skew may reorder events that are close together.
fn merged(response: &PerNode<EventPage>) -> Vec<Object> {
    let mut events: Vec<_> = response
        .responses()
        .flat_map(|(node, page)| page.events.iter().map(move |event| (node, event)))
        .collect();
    events.sort_by_key(|(_, event)| event.time_ms);
    let rows = events.into_iter().map(|(node, event)| {
        let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(event.time_ms));
        row(event, [("time", &time.to_string()), ("node", node)])
    });
    rows.collect()
}

fn render(response: &PerNode<EventPage>, is_first: bool, format: Format) -> Result<String, Failure> {
    let events = merged(response);
    match format {
        Format::Table | Format::Wide if is_first => list(&events, &COLUMNS, format),
        // No header and fixed widths, because more lines may follow.
        Format::Table | Format::Wide => Ok(events.iter().map(line).collect()),
        // One object per line, because a followed stream has no end.
        Format::Json => {
            Ok(events.iter().map(|event| format!("{}\n", Value::Object(event.clone()))).collect())
        }
        Format::Csv => Ok(csv_with_fields(&CSV_FIELDS, &events, is_first)),
        Format::Yaml if events.is_empty() => Ok(String::new()),
        Format::Yaml => document(&events, format),
    }
}

fn line(event: &Object) -> String {
    let field = |name: &str| event.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
    let cells = ["time", "node", "kind", "subject", "text"].map(field);
    table::aligned(&cells, &[])
}

/// The `after` cursor for the next request: each node's last event number.
fn next(response: &PerNode<EventPage>, before: Option<&str>) -> String {
    let mut numbers: Vec<(String, String)> = before
        .into_iter()
        .flat_map(|before| before.split(','))
        .filter_map(|part| part.split_once(':'))
        .map(|(node, number)| (node.to_owned(), number.to_owned()))
        .collect();
    for node in &response.nodes {
        let Some(page) = &node.response else { continue };
        let id = node.node_id.to_string();
        numbers.retain(|(known, _)| *known != id);
        numbers.push((id, page.next.to_string()));
    }
    numbers.iter().map(|(node, number)| format!("{node}:{number}")).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::client::node_responses::typed;

    fn response() -> Value {
        let event = |time: u64, subject: &str| {
            let (kind, text) = ("member", "is there");
            json!({ "time_ms": time, "kind": kind, "subject": subject, "text": text })
        };
        json!({ "nodes": [
            { "node_id": 1, "name": "n1", "response": { "events": [event(3_000, "n2")], "next": 4 } },
            { "node_id": 2, "name": "n2", "response": {
                "events": [event(1_000, "n1"), event(5_000, "n3")], "next": 9,
            } },
            { "node_id": 3, "name": "n3", "error": "it is dead" },
        ]})
    }

    #[test]
    fn events_from_all_nodes_are_sorted_by_time() {
        let table = render(&typed(&response()), true, Format::Table).unwrap();
        let lines: Vec<&str> = table.lines().collect();
        assert!(lines[0].starts_with("TIME") && lines.len() == 4, "{table}");
        assert!(lines[1].starts_with("1970-01-01T00:00:01.000Z  n2    member  n1"), "{table}");
        assert!(lines[3].contains("n3       is there"), "{table}");
        assert_eq!(render(&typed(&response()), false, Format::Table).unwrap().lines().count(), 3);
        assert_eq!(render(&typed(&response()), false, Format::Json).unwrap().lines().count(), 3);
        let csv = |page: &Value, is_first| render(&typed(page), is_first, Format::Csv).unwrap();
        let first = csv(&response(), true);
        let begin = "time,time_ms,node,kind,subject,text\r\n\
            1970-01-01T00:00:01.000Z,1000,n2,member,n1,is there\r\n";
        assert!(first.starts_with(begin), "{first}");
        assert_eq!(csv(&response(), false).lines().count(), 3, "one header for all that follows");
        assert_eq!(csv(&json!({ "nodes": [] }), false), "");
    }

    #[test]
    fn cursor_is_kept_for_unresponsive_nodes() {
        assert_eq!(next(&typed(&response()), None), "1:4,2:9");
        assert_eq!(next(&typed(&response()), Some("1:1,3:7")), "3:7,1:4,2:9");
    }
}
