//! The rules that join an application's spans to what agents observed where they share no ID.
//!
//! A server span belongs to the request on the same connection during which it began. That connects tracers
//! that cannot read each other's headers, and puts a root span below the proxy in front of it.

use std::collections::{BTreeSet, HashMap, HashSet};

use metaflow_api::query::LinkReason;
use metaflow_query::selection::{Operator, Predicate, Selection, field};
use metaflow_schema::enums::{Kind, ObservationPoint};

use super::{
    assemble::{Request, Span},
    keys,
    link::TOLERANCE_US,
    row::Row,
};

/// Maximum time conditions per statement, which bounds its length. With more rows, neighbors share one.
const PERIODS_MAX: usize = 100;
/// SkyWalking and JavaScript have timestamps in whole milliseconds.
const MILLISECOND_US: u64 = 1_000;

/// Whether `span` is an application's account of the request that an agent observed in `request`.
pub(super) fn describes(span: &Row, request: &Row) -> bool {
    let service = |row: &Row| (row.auto_service_type_1, row.auto_service_id_1);
    let is_same_server = match span.host_id_1 {
        0 => span.auto_service_id_1 != 0 && service(span) == service(request),
        host => host == request.host_id_1,
    };
    span.is_server_span()
        && request.is_server_process()
        && span.client_port != 0
        && span.client_port == request.client_port
        && is_same_server
        && (span.pid_1 == 0 || request.pid_1 == 0 || span.pid_1 == request.pid_1)
        && began_during(span, request)
}

/// Whether a span began during a request on the same host.
pub(super) fn began_during(span: &Row, request: &Row) -> bool {
    request.start_time <= span.start_time + rounding(span) + TOLERANCE_US
        && span.start_time <= request.end_time
}

/// How much earlier than the truth a span's times may be.
fn rounding(span: &Row) -> u64 {
    if span.start_time.is_multiple_of(MILLISECOND_US) { MILLISECOND_US } else { 0 }
}

/// Selects the server spans and served requests that overlap those in `rows` on their connections, unless
/// headers already link them.
pub(super) fn counterparts(rows: &[Row]) -> Vec<Selection> {
    let spans = rows.iter().filter(|row| row.is_server_span());
    let parents: HashSet<_> = spans.map(Row::parent_numbers).collect();
    let served = rows.iter().filter(|row| row.is_server_process());
    let headers: HashSet<_> = served.map(Row::span_numbers).collect();
    let is_open = |row: &&Row| {
        row.client_port != 0
            && (row.is_server_process() && (row.span_id.is_empty() || !parents.contains(&row.span_numbers()))
                || row.is_server_span()
                    && (row.parent_span_id.is_empty() || !headers.contains(&row.parent_numbers())))
    };
    let mut open: Vec<&Row> = rows.iter().filter(is_open).collect();
    open.sort_by_key(|row| row.start_time);
    let selection = |open| keys::select(usize::MAX, on_connections(open), keys::Span::around(rows));
    open.chunks(keys::VALUES_MAX).map(selection).collect()
}

/// Matches at least the server spans and served requests that overlap these rows on their connections.
fn on_connections(open: &[&Row]) -> Predicate {
    let overlaps = |rows: &[&Row]| {
        let margin = MILLISECOND_US + TOLERANCE_US;
        let first = rows.iter().map(|row| row.start_time).min().unwrap_or(0);
        let last = rows.iter().map(|row| row.end_time).max().unwrap_or(0);
        Predicate::All(vec![
            field("client_port")
                .is_in(BTreeSet::from_iter(rows.iter().map(|row| u32::from(row.client_port)))),
            field("start_time").compare(Operator::LessEqual, last + margin),
            field("end_time").compare(Operator::GreaterEqual, first.saturating_sub(margin)),
        ])
    };
    let periods = open.chunks(open.len().div_ceil(PERIODS_MAX)).map(overlaps).collect();
    let points = [ObservationPoint::ServerProcess, ObservationPoint::ServerApp].map(|it| it as u8);
    let mut all = vec![field("observation_point").is_in(points), Predicate::Any(periods)];
    // This is the primary key, but a span that matched no process does not tell the service of its request.
    let unmatched = Kind::AppService as u8;
    if open.iter().all(|row| row.auto_service_type_1 != unmatched) {
        let types = BTreeSet::from_iter(open.iter().map(|row| row.auto_service_type_1));
        let ids = BTreeSet::from_iter(open.iter().map(|row| row.auto_service_id_1));
        let services = Predicate::All(vec![
            field("auto_service_type_1").is_in(types),
            field("auto_service_id_1").is_in(ids),
        ]);
        all.push(Predicate::Any(vec![services, field("auto_service_type_1").equals(unmatched)]));
    }
    Predicate::All(all)
}

/// The rows after the first `known` ones that are the only span or request for one of those.
pub(super) fn partners(rows: &[Row], known: usize) -> impl Iterator<Item = &Row> {
    let mut served: HashMap<u16, Vec<usize>> = HashMap::new();
    for (at, row) in rows.iter().enumerate().filter(|(_, row)| row.is_server_process()) {
        served.entry(row.client_port).or_default().push(at);
    }
    rows.iter().enumerate().filter(|(_, row)| row.is_server_span()).filter_map(move |(at, span)| {
        let mut requests = served.get(&span.client_port)?.iter().filter(|it| describes(span, &rows[**it]));
        let request = *requests.next().filter(|_| requests.next().is_none())?;
        ((at < known) != (request < known)).then(|| &rows[at.max(request)])
    })
}

/// Moves each call without trace headers from the request that it was sent for to the innermost application
/// span that contains it. It stays above spans that run concurrently.
pub(super) fn nest_calls(rows: &[Row], requests: &[Request], parents: &mut [Option<(usize, LinkReason)>]) {
    let first = |request: usize| &rows[requests[request].first()];
    let mut spans: HashMap<usize, Vec<usize>> = HashMap::new();
    for (at, parent) in parents.iter().enumerate().filter(|(at, _)| first(*at).is_app_span()) {
        // A server span directly below a client span is in another process.
        if let Some((above, _)) =
            parent.filter(|(above, _)| !first(*above).is_client_span() || !first(at).is_server_span())
        {
            spans.entry(above).or_default().push(at);
        }
    }
    for (at, parent) in parents.iter_mut().enumerate().filter(|(at, _)| first(*at).is_client_process()) {
        let (call, Some((above, LinkReason::SystemCall | LinkReason::EventLoop))) = (first(at), parent)
        else {
            continue;
        };
        let contains = |span: &&usize| {
            let span = first(**span);
            let is_other_call = span.is_client_span() && ![0, call.server_port].contains(&span.server_port);
            // The server span below a proxy's request may be from a host without an agent.
            span.own_host() == call.own_host()
                && !is_other_call
                && span.start_time <= call.start_time + TOLERANCE_US
                && call.end_time <= span.end_time + rounding(span) + TOLERANCE_US
        };
        while let Some(below) = spans.get(above) {
            let mut fitting = below.iter().filter(contains);
            let Some(only) = fitting.next().filter(|_| fitting.next().is_none()) else { break };
            *above = *only;
        }
    }
}

/// Names the spans of an application that matched no process after the process that served its requests.
pub(super) fn share_names(spans: &mut [Span]) {
    let unmatched = Kind::AppService as u8;
    let mut names = HashMap::new();
    for Span { row, parent, .. } in &*spans {
        if let Some(request) = parent.map(|(above, _)| &spans[above].row)
            && row.auto_service_type_1 == unmatched
            && describes(row, request)
        {
            names.insert((row.auto_service_id_1, row.host_id_1), request.auto_service_1.clone());
        }
    }
    for Span { row, .. } in spans {
        for (kind, key, name) in [
            (row.auto_service_type_0, (row.auto_service_id_0, row.host_id_0), &mut row.auto_service_0),
            (row.auto_service_type_1, (row.auto_service_id_1, row.host_id_1), &mut row.auto_service_1),
        ] {
            if let Some(shared) = names.get(&key).filter(|_| kind == unmatched) {
                name.clone_from(shared);
            }
        }
    }
}
