//! Assembles rows into a tree of spans. No I/O, so every rule can be tested in a few lines.
//!
//! Rows with the same TCP sequence numbers are observations of one request, from client to server. Requests
//! are only linked for a reason that is sufficient on its own, and each span records that reason. Anything
//! else becomes a separate root: a missing link is better than a false one.

use std::collections::{BTreeMap, HashMap, HashSet};

use metaflow_api::query::LinkReason;

use super::{application, clock::ClockOffsets, link::Links, row::Row};

/// A row and its position in the trace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Span {
    pub row: Row,
    /// The parent's index in the span list, and the reason for the link.
    pub parent: Option<(usize, LinkReason)>,
    /// Number of ancestors.
    pub depth: usize,
    /// Unix time in microseconds, adjusted to the clock of the trace's first agent.
    pub start: u64,
    pub end: u64,
}

/// All observations of one request.
#[derive(Debug)]
pub(super) struct Request {
    /// Indexes of its rows, from client to server.
    pub(super) rows: Vec<usize>,
}

impl Request {
    pub(super) fn first(&self) -> usize {
        self.rows[0]
    }

    pub(super) fn last(&self) -> usize {
        self.rows[self.rows.len() - 1]
    }
}

/// Builds spans from all rows, with each tree in depth-first order and siblings in time order.
pub fn assemble(mut rows: Vec<Row>) -> Vec<Span> {
    rows.sort_by_cached_key(|row| (row.start_time, row.id()));
    rows.dedup_by_key(|row| row.id());
    // A span that was resent to another node has another row ID.
    let mut spans = HashSet::new();
    let stored: HashSet<u64> = rows.iter().filter(|row| row.is_stored_span()).map(Row::span_key).collect();
    rows.retain(|row| row.is_stored_span() || !row.is_app_span() || !stored.contains(&row.span_key()));
    rows.retain(|row| row.span_key() == 0 || spans.insert(row.span_key()));
    let requests = requests(&rows);
    let clocks = ClockOffsets::estimate(&rows, &requests);
    let mut parents = Links::new(&rows, &requests, &clocks).parents();
    application::nest_calls(&rows, &requests, &mut parents);
    let mut spans = order(rows, &requests, &clocks, &parents);
    application::share_names(&mut spans);
    spans
}

/// Groups rows by request.
fn requests(rows: &[Row]) -> Vec<Request> {
    let mut requests: Vec<Request> = Vec::new();
    let mut whole: HashMap<(u32, u32), Vec<usize>> = HashMap::new();
    let mut partial: Vec<usize> = Vec::new();
    for (at, row) in rows.iter().enumerate() {
        match (row.req_tcp_seq, row.resp_tcp_seq) {
            _ if row.is_app_span() => requests.push(Request { rows: vec![at] }),
            (0, 0) => requests.push(Request { rows: vec![at] }),
            (request, response) if request != 0 && response != 0 => {
                whole.entry((request, response)).or_default().push(at);
            }
            _ => partial.push(at),
        }
    }
    let mut by_half: HashMap<(u32, bool), Vec<usize>> = HashMap::new();
    for ((request, response), members) in whole {
        for members in streams(rows, members) {
            for half in [(request, false), (response, true)] {
                by_half.entry(half).or_default().push(requests.len());
            }
            requests.push(Request { rows: members });
        }
    }
    for alike in by_half.values().filter(|alike| alike.len() > 1) {
        let id = |request: usize| requests[request].rows.first().map_or(0, |at| rows[*at].request_id);
        for stream in group_by(alike, id).into_values() {
            merge_client_and_server(rows, &mut requests, &stream);
        }
    }
    // A row with only one sequence number joins the request with that number on the same connection.
    for at in partial {
        let row = &rows[at];
        let half = if row.req_tcp_seq != 0 { (row.req_tcp_seq, false) } else { (row.resp_tcp_seq, true) };
        let known = by_half.entry(half).or_default();
        let is_same = |request: &usize| {
            let first = requests[*request].rows.first();
            first.map(|first| &rows[*first]).is_some_and(|first| {
                let ids = [first.request_id, row.request_id];
                same_connection(first, row) && (ids[0] == ids[1] || ids.contains(&0))
            })
        };
        match known.iter().find(|request| is_same(request)) {
            Some(request) => requests[*request].rows.push(at),
            None => {
                known.push(requests.len());
                requests.push(Request { rows: vec![at] });
            }
        }
    }
    requests.retain(|request| !request.rows.is_empty());
    for request in &mut requests {
        request.rows.sort_by_key(|at| (rows[*at].hop(), *at));
    }
    requests.sort_by_key(|request| request.rows.iter().copied().min());
    requests
}

/// Splits rows with the same sequence numbers by request ID, since one TLS record may have several streams.
/// Only one side may know the ID, as with a plugin, so rows without it join the only stream that there is.
fn streams(rows: &[Row], members: Vec<usize>) -> Vec<Vec<usize>> {
    let streams = group_by(&members, |at| rows[at].request_id);
    if streams.keys().filter(|id| **id != 0).count() > 1 {
        streams.into_values().collect()
    } else {
        vec![members]
    }
}

fn group_by(indexes: &[usize], key: impl Fn(usize) -> u64) -> BTreeMap<u64, Vec<usize>> {
    let mut groups: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
    indexes.iter().for_each(|at| groups.entry(key(*at)).or_default().push(*at));
    groups
}

/// Merges requests that share only one sequence number. With TLS, a connection's first request may be read
/// together with the end of the handshake, and its first response with the server's post-handshake messages,
/// taking on their sequence number. So one of the two numbers can differ between the sides. If each side has
/// exactly one such request, they are the same.
fn merge_client_and_server(rows: &[Row], requests: &mut [Request], alike: &[usize]) {
    let seen_by = |is_there: fn(&Row) -> bool| {
        let mut found = alike.iter().copied().filter(|request| {
            let views = &requests[*request].rows;
            !views.is_empty() && views.iter().all(|at| is_there(&rows[*at]))
        });
        found.next().filter(|_| found.next().is_none())
    };
    let (Some(client), Some(server)) = (seen_by(Row::is_client_process), seen_by(Row::is_server_process))
    else {
        return;
    };
    let (outgoing, served) = (&rows[requests[client].first()], &rows[requests[server].first()]);
    let is_then = outgoing.agent_id != served.agent_id
        || outgoing.start_time <= served.end_time && served.start_time <= outgoing.end_time;
    if is_then && same_connection(outgoing, served) {
        let views = std::mem::take(&mut requests[server].rows);
        requests[client].rows.extend(views);
    }
}

fn same_connection(a: &Row, b: &Row) -> bool {
    a.client_port == b.client_port
        && a.server_port == b.server_port
        && a.ip_0 == b.ip_0
        && a.ip_1 == b.ip_1
        && a.l7_protocol == b.l7_protocol
}

/// Emits the spans in depth-first order.
fn order(
    rows: Vec<Row>,
    requests: &[Request],
    clocks: &ClockOffsets,
    parents: &[Option<(usize, LinkReason)>],
) -> Vec<Span> {
    let start = |request: usize| clocks.start(&rows[requests[request].first()]);
    let mut below: Vec<Vec<usize>> = vec![Vec::new(); requests.len()];
    let mut roots = Vec::new();
    for (request, parent) in parents.iter().enumerate() {
        match parent {
            Some((parent, _)) => below[*parent].push(request),
            None => roots.push(request),
        }
    }
    for list in below.iter_mut().chain([&mut roots]) {
        list.sort_by_key(|request| (start(*request), *request));
    }
    let mut spans: Vec<Span> = Vec::with_capacity(rows.len());
    // Stack of requests to emit, each with its parent span and link reason.
    let mut open: Vec<(usize, Option<(usize, LinkReason)>)> =
        roots.iter().rev().map(|request| (*request, None)).collect();
    let mut rows: Vec<Option<Row>> = rows.into_iter().map(Some).collect();
    while let Some((request, mut parent)) = open.pop() {
        for at in &requests[request].rows {
            let Some(row) = rows[*at].take() else { continue };
            let depth = parent.map_or(0, |(above, _)| spans[above].depth + 1);
            let (start, end) = (clocks.start(&row), clocks.end(&row));
            spans.push(Span { row, parent, depth, start, end });
            parent = Some((spans.len() - 1, LinkReason::TcpSequence));
        }
        let above = spans.len().saturating_sub(1);
        open.extend(
            below[request]
                .iter()
                .rev()
                .map(|child| (*child, parents[*child].map(|(_, reason)| (above, reason)))),
        );
    }
    spans
}

/// Keeps only the trees that contain a wanted row.
pub fn trees_with(spans: Vec<Span>, wanted: impl Fn(&Row) -> bool) -> Vec<Span> {
    let mut root = Vec::with_capacity(spans.len());
    for (at, span) in spans.iter().enumerate() {
        root.push(span.parent.map_or(at, |(above, _)| root[above]));
    }
    let mut keep = vec![false; spans.len()];
    for (at, span) in spans.iter().enumerate() {
        keep[root[at]] |= wanted(&span.row);
    }
    let mut positions = vec![0; spans.len()];
    let mut kept: Vec<Span> = Vec::with_capacity(spans.len());
    for (at, mut span) in spans.into_iter().enumerate() {
        if keep[root[at]] {
            positions[at] = kept.len();
            span.parent = span.parent.map(|(above, reason)| (positions[above], reason));
            kept.push(span);
        }
    }
    kept
}
