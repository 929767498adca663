//! `metaflow top`: a live view of the services that are handling requests.

use std::{collections::BTreeSet, time::Duration};

use clap::Args;
use metaflow_alerts::timestamp;
use metaflow_api::endpoints as v1;
use metaflow_api::query::is_service_name;
use metaflow_api::query::{ServiceStats, TopRequest, TopResponse};
use metaflow_query::filter::{Comparison, Filter, Scope};
use metaflow_schema::names::plain_names;

use crate::{
    Client, Failure,
    arguments::{Output, TimeRange, repeat},
    client::warn_if_partial,
    output::{Format, csv_with_fields, document, objects, table},
    print,
};

#[derive(Debug, Args)]
pub struct Arguments {
    /// Print the table once and exit, which is the default if the output is not a terminal. Exits with 3 if
    /// no named service had requests.
    #[arg(long)]
    once: bool,
    /// Refresh interval. After a slow refresh, the pause is three times as long, up to a minute.
    #[arg(long, default_value = "5s", value_parser = crate::parse_duration)]
    interval: Duration,
    #[command(flatten)]
    range: TimeRange,
    /// Only matching services, e.g. "service=cart,checkout protocol=http". Other tags are not supported.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    filter: String,
    #[command(flatten)]
    output: Output,
}

const SINCE_DEFAULT: Duration = Duration::from_secs(60);
const CSV_FIELDS: [&str; 8] =
    ["service", "protocol", "requests", "errors", "pending", "p50_us", "p95_us", "callers"];
const HEADER: [&str; 8] = ["SERVICE", "PROTOCOL", "REQ/S", "ERRORS", "PENDING", "P50", "P95", "CALLERS"];
/// Number of rows that fit on a typical terminal. A table that is printed once is complete.
const ROWS_MAX: usize = 40;
/// Number of callers listed by name. The rest are only counted.
const CALLERS_NAMED: usize = 3;

/// Prints the table, once or repeatedly.
pub(crate) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { once, interval, range, filter, output: Output { format } } = arguments;
    let filter = Filter::parse(&filter, Scope::Requests)?;
    let is_known =
        |one: &Comparison| matches!(&*one.tag, "auto_service" | "auto_service_1" | "l7_protocol_str");
    if let Some(term) = filter.terms.iter().find(|term| !term.any.iter().any(is_known)) {
        let term = &term.text;
        return Err(Failure::Usage(format!("--filter: {term}: top only filters by service and protocol")));
    }
    let is_table = matches!(format, Format::Table | Format::Wide);
    if !once && is_table && range.until.is_none() && metaflow_terminal::is_interactive() {
        let screen = async || Ok(render(&fetch(client, range, &filter).await?, true));
        return repeat(interval, screen).await;
    }
    let top = fetch(client, range, &filter).await?;
    warn_if_partial(top.partial.as_ref());
    top.warning.iter().for_each(|text| metaflow_terminal::eprintln(&format_args!("warning: {text}")));
    if matches!(format, Format::Table | Format::Wide | Format::Csv) {
        metaflow_terminal::eprintln(&format_args!("services in {}", covered(&top)));
    }
    print(&match format {
        Format::Table | Format::Wide => render(&top, false),
        Format::Csv => csv_with_fields(&CSV_FIELDS, &objects(&top.services), true),
        Format::Json | Format::Yaml => document(&top, format)?,
    })?;
    if top.services.iter().any(|service| is_service_name(&service.service) && service.requests > 0) {
        return Ok(());
    }
    Err(Failure::Degraded(format!("no named service had requests {}", range.describe(SINCE_DEFAULT))))
}

async fn fetch(client: &Client, range: TimeRange, filter: &Filter) -> Result<TopResponse, Failure> {
    let (start, end) = range.seconds(SINCE_DEFAULT)?;
    if !(1..=TopRequest::SECONDS_MAX).contains(&(end - start)) {
        return Err(Failure::Usage("top covers between a second and an hour; for more, use SQL".to_owned()));
    }
    // The window includes its last second.
    let request = TopRequest { seconds: end - start, until: range.until.map(|_| end - 1) };
    let mut top = client.call(&v1::TOP, &request).await?;
    top.services.retain(|ServiceStats { service, protocol, .. }| {
        filter.matches(|comparison| match comparison.base() {
            "auto_service" => plain_names(service).any(|name| comparison.accepts(name)),
            tag => tag == "l7_protocol_str" && comparison.accepts(protocol),
        })
    });
    Ok(top)
}

fn render(top: &TopResponse, is_screen: bool) -> String {
    let TopResponse { seconds, services, warning, partial, .. } = top;
    let shown = if is_screen { ROWS_MAX } else { services.len() };
    let hidden = services.len().saturating_sub(shown);
    let row = |service: &ServiceStats| {
        let if_parsed = |text: String| if service.is_unparsed { "-".to_owned() } else { text };
        vec![
            if service.service.is_empty() { "(unknown)".to_owned() } else { service.service.clone() },
            service.protocol.clone(),
            if_parsed(format!("{:.1}", service.requests as f64 / f64::from(*seconds))),
            if_parsed(errors(service)),
            if_parsed(service.pending.to_string()),
            format_latency(service.p50_us),
            format_latency(service.p95_us),
            callers(&service.callers),
        ]
    };
    let rows: Vec<Vec<String>> = services.iter().take(shown).map(row).collect();
    let mut out = String::new();
    if is_screen {
        out.push_str(&format!("MetaFlow: services in {}\n\n", covered(top)));
        // Each refresh clears the screen, including standard error.
        out.extend(
            partial
                .iter()
                .map(|it| &it.message)
                .chain(warning)
                .map(|text| format!("warning: {}\n\n", metaflow_terminal::escape_line(text))),
        );
    }
    out.push_str(&table::aligned(&HEADER, &rows));
    if rows.is_empty() {
        out.push_str("(no requests yet)\n");
    }
    if hidden > 0 {
        out.push_str(&format!("... and {hidden} more\n"));
    }
    out
}

/// The time that the figures cover.
fn covered(TopResponse { seconds, counted_until, .. }: &TopResponse) -> String {
    match counted_until {
        Some(until) => format!("the {seconds} s until {}", timestamp(*until)),
        None => format!("the last {seconds} s"),
    }
}

fn errors(service: &ServiceStats) -> String {
    match service.errors {
        0 => "0".to_owned(),
        errors => format!("{:.1}% ({errors})", errors as f64 * 100.0 / service.requests as f64),
    }
}

pub(crate) fn format_latency(micros: Option<f64>) -> String {
    match micros {
        None => "-".to_owned(),
        Some(micros) if micros < 1_000.0 => format!("{micros:.0}us"),
        Some(micros) if micros < 1_000_000.0 => format!("{:.1}ms", micros / 1e3),
        Some(micros) => format!("{:.2}s", micros / 1e6),
    }
}

fn callers(names: &BTreeSet<String>) -> String {
    let mut text: Vec<String> = names.iter().take(CALLERS_NAMED).cloned().collect();
    if names.len() > CALLERS_NAMED {
        text.push(format!("+{}", names.len() - CALLERS_NAMED));
    }
    if text.is_empty() { "-".to_owned() } else { text.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_shows_rates_latencies_and_callers() {
        let service = |service: &str, protocol: &str, callers: &[&str]| ServiceStats {
            service: service.into(),
            protocol: protocol.into(),
            callers: callers.iter().map(ToString::to_string).collect(),
            ..ServiceStats::default()
        };
        let nginx = service("nginx", "HTTP", &["curl", "a", "b", "e"]);
        let services = vec![
            ServiceStats {
                requests: 120,
                errors: 6,
                pending: 12,
                p50_us: Some(250.0),
                p95_us: Some(2500.0),
                ..nginx
            },
            ServiceStats { requests: 30, p95_us: Some(2e6), ..service("redis", "Redis", &[]) },
            ServiceStats { is_unparsed: true, ..service("shop", "TLS", &["curl"]) },
        ];
        let expected = "\
SERVICE  PROTOCOL  REQ/S  ERRORS    PENDING  P50    P95    CALLERS
nginx    HTTP      2.0    5.0% (6)  12       250us  2.5ms  a, b, curl, +1
redis    Redis     0.5    0         0        -      2.00s  -
shop     TLS       -      -         -        -      -      curl
";
        assert_eq!(render(&TopResponse { seconds: 60, services, ..TopResponse::default() }, false), expected);
        let screen =
            render(&TopResponse { seconds: 60, counted_until: Some(70), ..TopResponse::default() }, true);
        assert!(
            screen.contains("in the 60 s until 1970-01-01T00:01:10Z") && screen.contains("(no requests yet)")
        );
    }
}
