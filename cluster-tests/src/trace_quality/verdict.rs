//! Compares assembled traces with ground truth and counts what is missing or wrong.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
};

use metaflow_actors::querier::trace::{
    LinkReason as TraceReason, Row as TraceRow, Span as TraceSpan, assemble,
};
use metaflow_schema::enums::{L7Type, ObservationPoint};

use super::{Chain, Observations};

/// Maximum number of missing spans and wrong links to show.
const EXAMPLES_MAX: usize = 8;

/// Quality metrics for a set of traces.
#[derive(Debug, Default)]
pub struct Verdict {
    pub name: String,
    pub traces: usize,
    /// Number of spans expected and found. Each request has one on each side.
    pub views: usize,
    pub seen: usize,
    /// Number of complete traces in which every span has the correct parent.
    pub correct: usize,
    /// Number of wrong links, and how many of them are not marked as heuristic.
    pub false_links: usize,
    pub false_certain: usize,
    /// Number of links for each reason.
    pub reasons: BTreeMap<&'static str, usize>,
    pub dropped: u64,
    pub unseen: u64,
    /// A sample of the errors.
    pub examples: Vec<String>,
}

impl Verdict {
    /// Percentage of spans that were observed.
    pub fn recall(&self) -> f64 {
        percent(self.seen, self.views)
    }

    /// Percentage of traces that are complete and correct.
    pub fn correct_percent(&self) -> f64 {
        percent(self.correct, self.traces)
    }
}

fn percent(part: usize, whole: usize) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 * 100.0 / whole as f64 }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, traces, false_links, false_certain, reasons, dropped, unseen, .. } = self;
        let reasons: Vec<String> =
            reasons.iter().map(|(reason, count)| format!("{reason} {count}")).collect();
        write!(
            f,
            "{name:<44} {traces:>6} traces: recall {:6.2} %, complete and correct {:6.2} %, false links \
             {false_links} ({false_certain} not marked as heuristic), dropped {dropped}, unseen {unseen}; {}",
            self.recall(),
            self.correct_percent(),
            reasons.join(", ")
        )?;
        self.examples.iter().try_for_each(|line| write!(f, "\n    {line}"))
    }
}

/// Extracts the trace number from a request.
fn trace_number(resource: &str) -> Option<usize> {
    let mut rest = resource;
    while let Some(at) = rest.find('t') {
        rest = &rest[at + 1..];
        let digits = rest.strip_prefix('/').unwrap_or(rest);
        let count = digits.bytes().take_while(u8::is_ascii_digit).count();
        if count > 0 && digits.as_bytes().get(count) == Some(&b'x') {
            return digits[..count].parse().ok();
        }
    }
    None
}

/// Whether a request belongs to a trace, as opposed to what clients send when they connect.
pub(super) fn belongs_to_trace(l7_type: u8, resource: &str) -> bool {
    l7_type == L7Type::Session as u8 && trace_number(resource).is_some()
}

/// Evaluates the observations of `traces` traces through a chain.
pub fn judge(name: &str, chain: &Chain, traces: usize, seen: Observations) -> Verdict {
    let Observations { rows, dropped, unseen } = seen;
    let ours = |row: &TraceRow| belongs_to_trace(row.l7_type, &row.request_resource);
    let spans = assemble(rows.into_iter().filter(ours).collect());
    let mut verdict = Verdict { name: name.to_owned(), traces, dropped, unseen, ..Verdict::default() };
    verdict.views = traces * chain.parts.iter().map(|part| part.calls_per_trace * 2).sum::<usize>();
    let mut views: HashMap<(usize, u16), usize> = HashMap::new();
    let mut wrong: BTreeSet<usize> = BTreeSet::new();
    for span in &spans {
        let Some(trace) = trace_number(&span.row.request_resource) else { continue };
        *views.entry((trace, span.row.server_port)).or_default() += 1;
        if !check_link(&spans, span, trace, chain, &mut verdict) {
            wrong.insert(trace);
        }
    }
    for trace in 0..traces {
        for part in &chain.parts {
            let count = views.get(&(trace, part.port)).copied().unwrap_or(0);
            verdict.seen += count.min(part.calls_per_trace * 2);
            if count != part.calls_per_trace * 2 {
                wrong.insert(trace);
                if verdict.examples.len() < EXAMPLES_MAX {
                    let (expected, port) = (part.calls_per_trace * 2, part.port);
                    verdict.examples.push(format!("{count} of {expected} spans: trace {trace} :{port}"));
                }
            }
        }
    }
    verdict.correct = traces - wrong.len().min(traces);
    verdict
}

/// Checks that a span has the correct parent.
fn check_link(
    spans: &[TraceSpan],
    span: &TraceSpan,
    trace: usize,
    chain: &Chain,
    verdict: &mut Verdict,
) -> bool {
    let row = &span.row;
    let expected = chain.parts.iter().find(|part| part.port == row.server_port).and_then(|part| part.caller);
    let Some((above, reason)) = span.parent else {
        // Only the driver's own span may lack a parent. The span of the program serving the driver is its
        // child.
        let missing = expected.is_some() || row.observation_point == ObservationPoint::ServerProcess as u8;
        if missing && verdict.examples.len() < EXAMPLES_MAX {
            verdict.examples.push(format!("no link: {}", format_row(row)));
            // Show the other side of the request too, since its sequence numbers reveal why it is not the
            // parent.
            let others = spans.iter().map(|other| &other.row).filter(|other| {
                other.id() != row.id()
                    && other.server_port == row.server_port
                    && trace_number(&other.request_resource) == Some(trace)
            });
            verdict.examples.extend(others.map(|other| format!("    peer {}", format_row(other))));
        }
        return !missing;
    };
    *verdict.reasons.entry(reason.name()).or_default() += 1;
    let parent = &spans[above].row;
    let port = if reason == TraceReason::TcpSequence { Some(row.server_port) } else { expected };
    let correct = trace_number(&parent.request_resource) == Some(trace) && Some(parent.server_port) == port;
    if !correct {
        verdict.false_links += 1;
        verdict.false_certain += usize::from(reason != TraceReason::EventLoop);
        if verdict.examples.len() < EXAMPLES_MAX {
            verdict.examples.push(format!(
                "{}: {} is a child of {}",
                reason.name(),
                format_row(row),
                format_row(parent)
            ));
        }
    }
    correct
}

fn format_row(row: &TraceRow) -> String {
    let TraceRow { request_resource, server_port, start_time, end_time, pid_0, pid_1, .. } = row;
    let TraceRow { req_tcp_seq, resp_tcp_seq, .. } = row;
    format!(
        "{request_resource} :{server_port} {} {pid_0}>{pid_1} {}+{}us seq {req_tcp_seq} {resp_tcp_seq}",
        row.observed_at().name(),
        start_time % 100_000_000,
        end_time - start_time
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_number_is_parsed_from_request() {
        assert_eq!(trace_number("/t/17x"), Some(17));
        assert_eq!(trace_number("GET t9x:a"), Some(9));
        assert_eq!(trace_number("select 't120x' from t"), Some(120));
        assert_eq!(trace_number("SET a t12"), None);
    }
}
