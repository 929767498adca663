//! `metaflow trace`: shows a trace as a tree, with each span's duration and how it was linked to its
//! parent.

use std::time::Duration;

use clap::Args;
use metaflow_api::endpoints as v1;
use metaflow_api::query::{LinkReason, SpanRow, TraceRequest, TraceSpan, TraceTree};
use metaflow_schema::enums::{ObservationPoint, ResponseStatus, TunnelType};

use crate::{
    Client, Failure,
    arguments::{Output, TimeRange},
    client::{Marked, warn_if_partial},
    output::{Format, csv_line, document, table},
    print,
};

#[derive(Debug, Args)]
pub struct Arguments {
    /// A trace ID, or the ID of one of its rows as shown by `metaflow requests` and by -o wide.
    id: String,
    #[command(flatten)]
    range: TimeRange,
    /// Show every observation of each request: in applications, processes and the network.
    #[arg(long)]
    hops: bool,
    #[command(flatten)]
    output: Output,
}

const SINCE_DEFAULT: Duration = Duration::from_secs(3_600);
const HEADER: [&str; 9] = ["start", "duration", "self", "gap", "span", "point", "service", "link", "status"];

pub(crate) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { id, range, hops, output: Output { format } } = arguments;
    let (start, end) = range.seconds(SINCE_DEFAULT)?;
    let request = TraceRequest {
        id: id.clone(),
        trace_id: String::new(),
        time_start: Some(start.into()),
        time_end: Some(u64::from(end) + 1),
    };
    let response = client.post(&v1::TRACE, &request).await?;
    warn_if_partial(response.partial.as_ref());
    let trace = &response.data;
    let Some(first) = trace.tracing.first() else {
        let range = range.describe(SINCE_DEFAULT);
        return Err(Failure::Degraded(format!(
            "no trace {id} found {range}; use --since to look further back"
        )));
    };
    let start = first.start_time_us;
    match format {
        Format::Json | Format::Yaml => {
            print(&document(&Marked { data: trace, partial: response.partial.as_ref() }, format)?)
        }
        Format::Csv => {
            let rows = trace.tracing.iter().map(|span| csv_line(cells(span, start, false).into_iter()));
            print(&(csv_line(HEADER.iter().map(ToString::to_string)) + &rows.collect::<String>()))
        }
        Format::Table if hops => print(&tree(trace, start, false)),
        Format::Table => print(&requests(trace, start)),
        Format::Wide => print(&tree(trace, start, true)),
    }
}

/// One line per request, for which its observations are merged.
fn requests(trace: &TraceTree<SpanRow>, start: u64) -> String {
    // The level, outermost and innermost observation of each request, and the request of each observation.
    let mut requests: Vec<(usize, &TraceSpan<SpanRow>, &TraceSpan<SpanRow>)> = Vec::new();
    let mut positions: Vec<usize> = Vec::new();
    for span in &trace.tracing {
        let parent = usize::try_from(span.parent_id).ok().and_then(|parent| positions.get(parent).copied());
        if let (Some(position), Some(LinkReason::TcpSequence)) = (parent, span.reason) {
            requests[position].2 = span;
            positions.push(position);
        } else {
            positions.push(requests.len());
            requests.push((parent.map_or(0, |position| requests[position].0 + 1), span, span));
        }
    }
    let row = |(level, outer, inner): &(usize, &TraceSpan<SpanRow>, &TraceSpan<SpanRow>)| {
        let server = inner.row.other_columns.get("auto_service_1").and_then(|name| name.as_str());
        // An application's span belongs to the service that reported it, even if that is the client.
        let is_reported = ObservationPoint::REPORTED.iter().any(|point| point.name() == inner.tap_side);
        let service = server.filter(|_| !is_reported).unwrap_or(&inner.service_uname);
        let is_inferred = matches!(outer.reason, Some(LinkReason::EventLoop | LinkReason::TraceId));
        vec![
            time(outer.start_time_us.saturating_sub(start)),
            time(outer.duration),
            time(inner.self_time),
            format!("{}{service}{}", "  ".repeat(*level), if is_inferred { " (inferred)" } else { "" }),
            status(&outer.row),
            name(&inner.row),
        ]
    };
    let rows: Vec<_> = requests.iter().map(row).collect();
    let truncated = if trace.truncated { "There may be more requests. " } else { "" };
    let table = table::aligned(&["start", "duration", "self", "service", "status", "request"], &rows);
    format!("{table}\n{truncated}--hops shows all {} observations and their links.\n", trace.tracing.len())
}

/// `start` is when the first span started.
fn tree(trace: &TraceTree<SpanRow>, start: u64, wide: bool) -> String {
    let mut header: Vec<&str> = HEADER.to_vec();
    if wide {
        header.push("row");
    }
    let rows: Vec<Vec<String>> = trace.tracing.iter().map(|span| cells(span, start, wide)).collect();
    let end = trace.tracing.iter().map(|span| span.end_time_us).max().unwrap_or(start);
    let truncated = if trace.truncated { "; there may be more" } else { "" };
    format!(
        "{}\n{} spans in {}, {} lookup rounds{truncated}\n",
        table::aligned(&header, &rows),
        rows.len(),
        time(end.saturating_sub(start)),
        trace.rounds,
    )
}

fn name(
    SpanRow { l7_protocol: protocol, request_type: kind, request_resource: resource, .. }: &SpanRow,
) -> String {
    // Some resources, such as SQL statements, already start with the request type.
    let kind = if resource.starts_with(kind) { "" } else { kind };
    // An application's internal spans have no protocol.
    let protocol = if protocol == "N/A" { "" } else { protocol };
    let name =
        [protocol, kind, resource].into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ");
    name.chars().take(80).collect()
}

fn status(SpanRow { response_status, response_code: code, .. }: &SpanRow) -> String {
    let status = ResponseStatus::from_number(*response_status).map_or("", ResponseStatus::name);
    if *code == 0 { status.to_owned() } else { format!("{status} {code}") }
}

fn cells(span: &TraceSpan<SpanRow>, start: u64, wide: bool) -> Vec<String> {
    let mut cells = vec![
        time(span.start_time_us.saturating_sub(start)),
        time(span.duration),
        time(span.self_time),
        time(span.gap),
        format!("{}{}", "  ".repeat(span.level), name(&span.row)),
        point(span, wide),
        span.service_uname.clone(),
        span.reason.map_or("", LinkReason::name).to_owned(),
        status(&span.row),
    ];
    if wide {
        cells.push(span.row_id.clone());
    }
    cells
}

/// The observation point and its tunnel, and in wide output also the interface index and the agent.
fn point(span: &TraceSpan<SpanRow>, wide: bool) -> String {
    let column = |name: &str| span.row.other_columns.get(name);
    let number = |name: &str| column(name).and_then(|value| value.as_u64()).unwrap_or(0);
    let mut parts = vec![span.tap_side.clone()];
    let tunnel = u8::try_from(number("tunnel_type")).ok().and_then(TunnelType::from_number);
    if let Some(tunnel) = tunnel.filter(|tunnel| *tunnel != TunnelType::None) {
        parts.push(format!("{} {}", tunnel.name(), number("tunnel_id")));
    }
    if wide {
        parts.extend((number("interface_index") != 0).then(|| format!("if{}", number("interface_index"))));
        parts.extend(column("agent").and_then(|agent| agent.as_str()).map(str::to_owned));
    }
    parts.join(" ")
}

/// Formats microseconds with a suitable unit.
fn time(us: u64) -> String {
    match us {
        0..1_000 => format!("{us}us"),
        1_000..1_000_000 => format!("{}.{:02}ms", us / 1_000, us % 1_000 / 10),
        _ => format!("{}.{:03}s", us / 1_000_000, us % 1_000_000 / 1_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observations_of_a_request_share_a_line() {
        let span = |parent_id, reason: &str, service: &str, duration| TraceSpan {
            parent_id,
            duration,
            reason: reason.parse().ok(),
            row: SpanRow {
                request_resource: "/a".into(),
                other_columns: [("auto_service_1".to_owned(), service.into())].into(),
                ..SpanRow::default()
            },
            ..TraceSpan::default()
        };
        let tracing = vec![
            span(-1, "", "web", 900),
            span(0, "tcp_seq", "web", 800),
            span(1, "event_loop", "cart", 500),
            span(2, "tcp_seq", "cart", 400),
        ];
        let expected = "\
start  duration  self  service            status  request
0us    900us     0us   web                normal  /a
0us    500us     0us     cart (inferred)  normal  /a

--hops shows all 4 observations and their links.
";
        assert_eq!(
            requests(&TraceTree { services: vec![], tracing, rounds: 1, truncated: false }, 0),
            expected
        );
    }

    #[test]
    fn tree_shows_durations_and_links() {
        let span = |level, name: &str, start, duration, reason| TraceSpan {
            level,
            start_time_us: start,
            end_time_us: start + duration,
            duration,
            self_time: 7,
            gap: 1_500,
            tap_side: "s".into(),
            service_uname: "shop".into(),
            reason,
            row: SpanRow {
                l7_protocol: "HTTP".into(),
                request_type: "GET".into(),
                request_resource: name.into(),
                response_status: 3,
                response_code: 500,
                ..SpanRow::default()
            },
            ..TraceSpan::default()
        };
        let tracing = vec![
            span(0, "/a", 5_000_000, 2_000_000, None),
            span(1, "GET b", 5_000_999, 1_000, Some(LinkReason::SystemCall)),
        ];
        let expected = "\
start duration self gap span point service link status
0us    2.000s  7us  1.50ms  HTTP GET /a      s     shop           server error 500
999us  1.00ms  7us  1.50ms    HTTP GET b     s     shop  syscall  server error 500

2 spans in 2.000s, 3 lookup rounds
";
        let shown =
            tree(&TraceTree { services: vec![], tracing, rounds: 3, truncated: false }, 5_000_000, false);
        assert_eq!(
            shown.split_whitespace().collect::<Vec<_>>(),
            expected.split_whitespace().collect::<Vec<_>>()
        );
        assert!(shown.contains("    HTTP GET b"), "{shown}");
    }
}
