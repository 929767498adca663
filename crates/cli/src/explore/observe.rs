//! `metaflow observe`: streams live requests from the whole cluster.

use std::{
    collections::{HashSet, VecDeque},
    ops::ControlFlow,
    time::Duration,
};

use clap::{Args, ValueEnum};
use metaflow_api::endpoints as v1;
use metaflow_api::live::{LiveFilter, Notice, ObservedRequest};
use metaflow_query::filter::{Filter, Scope, syntax::term};
use metaflow_schema::enums::ResponseStatus;

use crate::{Client, ConnectionOptions, Failure, client::query_string, output::table::sanitize, print};

/// Without `--follow`, the command exits after this many requests or this much time.
const DEFAULT_COUNT: usize = 20;
const DEFAULT_DURATION: Duration = Duration::from_secs(10);
/// How many printed requests are remembered for deduplication. This covers a few seconds.
const SEEN_MAX: usize = 10_000;

/// Stream live requests from the whole cluster. `metaflow requests` lists earlier ones.
#[derive(Debug, Args)]
pub struct Arguments {
    #[command(flatten)]
    access: ConnectionOptions,
    /// Keep streaming until interrupted. By default, the command exits after 20 requests or 10 seconds.
    #[arg(short, long)]
    follow: bool,
    /// Only matching requests, e.g. "server=cart code=5xx duration>1s". See docs/filters.md.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    filter: String,
    /// Only requests to this server (name or address).
    #[arg(long, value_name = "SERVICE")]
    to: Option<String>,
    /// Only requests from this client (name or address).
    #[arg(long, value_name = "SERVICE")]
    from: Option<String>,
    /// Only this protocol: http, dns, redis, mysql and so on.
    #[arg(long)]
    protocol: Option<String>,
    /// Only requests with this status: ok, error, timeout, "server error", "client error", 404 or 5xx.
    #[arg(long)]
    status: Option<String>,
    /// Only requests observed by this agent ID.
    #[arg(long, value_name = "ID")]
    agent: Option<u32>,
    /// text prints one line per request. json prints all fields, with one object per observation point.
    #[arg(short, long, value_enum, default_value = "text", value_name = "FORMAT")]
    output: Output,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    #[value(alias = "table")]
    Text,
    Json,
}

/// Recently printed requests. The client, the server and the network between them may all observe the same
/// request.
#[derive(Debug, Default)]
struct SeenRequests {
    seen: HashSet<RequestKey>,
    order: VecDeque<RequestKey>,
}

/// The values that all observations of a request share.
type RequestKey = (String, String, u32, u64);

impl SeenRequests {
    fn is_new(&mut self, call: &ObservedRequest) -> bool {
        let ObservedRequest { client, server, req_tcp_seq, request_id, .. } = call;
        if (*req_tcp_seq, *request_id) == (0, 0) {
            return true;
        }
        let key = (client.clone(), server.clone(), *req_tcp_seq, *request_id);
        let is_new = self.seen.insert(key.clone());
        if is_new {
            self.order.push_back(key);
        }
        if self.order.len() > SEEN_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.seen.remove(&oldest);
        }
        is_new
    }
}

pub(crate) async fn run(arguments: Arguments) -> Result<(), Failure> {
    let Arguments { access, follow, mut filter, to, from, protocol, mut status, agent, output } = arguments;
    // The node filters by status, but not by code.
    if let Some(code) = status.take_if(|status| status.starts_with(|letter: char| letter.is_ascii_digit())) {
        filter = format!("{} {filter}", term("code", &code));
    }
    Filter::parse(&filter, Scope::Requests)?;
    if let Err(problem) = Filter::parse(&filter, Scope::Live) {
        return Err(Failure::Usage(format!("{problem}; use `metaflow requests`")));
    }
    let client = Client::new(&access)?;
    let filter = Some(filter).filter(|text| !text.is_empty());
    let filter = LiveFilter { to, from, protocol, status, agent, filter, lenient: None };
    let path = v1::OBSERVE.path.to_owned() + &query_string(&filter);
    let mut left = if follow { usize::MAX } else { DEFAULT_COUNT };
    let mut seen = SeenRequests::default();
    let reading = client.lines(&path, |line| {
        let note = serde_json::from_str::<Notice>(line);
        if matches!(note, Ok(Notice::Alive {})) {
            return Ok(ControlFlow::Continue(()));
        }
        let is_call = note.is_err();
        let call = serde_json::from_str(line).unwrap_or_default();
        let text = match (output, note) {
            (Output::Json, _) => format!("{line}\n"),
            (Output::Text, Ok(note)) => format_notice(&note),
            (Output::Text, Err(_)) => {
                if !seen.is_new(&call) {
                    return Ok(ControlFlow::Continue(()));
                }
                format_request(&call)
            }
        };
        print(&text)?;
        left = left.saturating_sub(usize::from(is_call));
        Ok(if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    });
    if follow {
        return reading.await;
    }
    tokio::time::timeout(DEFAULT_DURATION, reading).await.unwrap_or(Ok(()))?;
    if left == DEFAULT_COUNT {
        metaflow_terminal::eprintln(&format_args!(
            "no matching requests in {} s; `metaflow top` lists the services, and `metaflow requests` \
             earlier requests",
            DEFAULT_DURATION.as_secs()
        ));
    }
    Ok(())
}

fn format_notice(note: &Notice) -> String {
    match note {
        Notice::Dropped { node_id, requests } => {
            format!("# {requests} requests of node {node_id} were dropped because the rate is too high\n")
        }
        Notice::Missing { node_id, address, reason } => {
            sanitize(&format!("# cannot stream from node {node_id} ({address}): {reason}")) + "\n"
        }
        Notice::Alive {} => String::new(),
    }
}

/// Formats a request as `14:02:11.123 nginx -> redis  redis GET  ok 0.3ms`, in UTC.
fn format_request(call: &ObservedRequest) -> String {
    let ObservedRequest {
        time, from, to, protocol, request_type, request_domain, endpoint, resource, ..
    } = call;
    let of_day = time / 1_000 % 86_400_000;
    let (hours, minutes) = (of_day / 3_600_000, of_day / 60_000 % 60);
    let (seconds, milliseconds) = (of_day / 1_000 % 60, of_day % 1_000);
    let what = [endpoint, resource, request_domain].into_iter().find(|text| !text.is_empty());
    let request: Vec<String> = [protocol.to_lowercase()]
        .into_iter()
        .chain(
            [request_type, what.unwrap_or(&String::new())]
                .into_iter()
                .filter(|text| !text.is_empty())
                .cloned(),
        )
        .collect();
    let outcome = outcome(call);
    let line = format!(
        "{hours:02}:{minutes:02}:{seconds:02}.{milliseconds:03} {from} -> {to}  {}  {outcome}",
        request.join(" ")
    );
    sanitize(&line) + "\n"
}

fn outcome(call: &ObservedRequest) -> String {
    let ObservedRequest { status, code, exception, duration_us, .. } = call;
    let latency = format!("{:.1}ms", *duration_us as f64 / 1_000.0);
    let mut words =
        vec![if status.0 == ResponseStatus::Normal { "ok".to_owned() } else { status.to_string() }];
    if *code != 0 {
        words.push(code.to_string());
    }
    words.push(latency);
    if !exception.is_empty() {
        words.push(exception.clone());
    }
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_print_as_one_sanitized_line() {
        let check = |json: &str, expected: &str| {
            assert_eq!(format_request(&serde_json::from_str(json).unwrap()), format!("{expected}\n"));
        };
        check(
            r#"{"time":50531123456,"from":"nginx","to":"redis","protocol":"Redis",
                "request_type":"GET","status":"normal","duration_us":300}"#,
            "14:02:11.123 nginx -> redis  redis GET  ok 0.3ms",
        );
        check(
            r#"{"time":0,"from":"a\u001b[2J","to":"b","protocol":"HTTP","request_type":"POST",
                "endpoint":"/cart","request_domain":"shop","status":"server error","code":503,
                "exception":"no\nroom","duration_us":12345,"new":1}"#,
            "00:00:00.000 a?[2J -> b  http POST /cart  server error 503 12.3ms no?room",
        );
        let mut seen = SeenRequests::default();
        let mut is_new = |json: &str| seen.is_new(&serde_json::from_str(json).unwrap());
        let of_server = r#"{"client":"a:1","server":"b:80","req_tcp_seq":7,"duration_us":3}"#;
        let of_client = r#"{"client":"a:1","server":"b:80","req_tcp_seq":7,"duration_us":9}"#;
        assert_eq!((is_new(of_server), is_new(of_client)), (true, false), "it is one request");
        assert!(is_new(r#"{"client":"a:1","server":"b:80","req_tcp_seq":9}"#));
        let unnumbered = r#"{"client":"a:1","server":"b:80"}"#;
        assert!(is_new(unnumbered) && is_new(unnumbered), "nothing identifies them as duplicates");
        let note = serde_json::from_str(r#"{"dropped":{"node_id":2,"requests":7}}"#).unwrap();
        assert!(format_notice(&note).contains("7 requests of node 2"));
    }
}
