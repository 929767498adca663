//! Finds each request's parent request.

use std::collections::HashMap;

use metaflow_api::query::LinkReason;
use metaflow_schema::enums::L7Type;

use super::{application, assemble::Request, clock::ClockOffsets, row::Row};

/// Maximum candidates for a weak link. With more concurrent siblings, timing cannot tell them apart.
const CANDIDATES_MAX: usize = 4_096;
/// Tolerance for separate clock reads and rounding.
pub(super) const TOLERANCE_US: u64 = 50;

pub(super) struct Links<'a> {
    rows: &'a [Row],
    requests: &'a [Request],
    clocks: &'a ClockOffsets,
    /// The requests served, by agent and root correlation ID.
    served: HashMap<(u32, u64), Vec<usize>>,
    /// Union-find forest of the syscall correlation IDs that belong together on an agent.
    joined: HashMap<(u32, u64), u64>,
    by_span: HashMap<(u128, u64), Vec<usize>>,
    by_x_request: HashMap<&'a str, Vec<usize>>,
    by_trace: HashMap<u128, Vec<usize>>,
    /// The requests that a server process was observed handling, by client port.
    by_client_port: HashMap<u16, Vec<usize>>,
}

impl<'a> Links<'a> {
    pub(super) fn new(rows: &'a [Row], requests: &'a [Request], clocks: &'a ClockOffsets) -> Self {
        let mut links = Self {
            rows,
            requests,
            clocks,
            served: HashMap::new(),
            joined: HashMap::new(),
            by_span: HashMap::new(),
            by_x_request: HashMap::new(),
            by_trace: HashMap::new(),
            by_client_port: HashMap::new(),
        };
        links.join();
        for (at, request) in requests.iter().enumerate() {
            links.index_request(at, request);
        }
        links
    }

    /// The parent of each request.
    pub(super) fn parents(&self) -> Vec<Option<(usize, LinkReason)>> {
        let mut parents = vec![None; self.requests.len()];
        for child in 0..self.requests.len() {
            let found = self.parent(child).filter(|(parent, _)| !reaches(&parents, *parent, child));
            parents[child] = found;
        }
        for call in 0..self.requests.len() {
            if let Some((root, parent)) = self.by_call(&parents, call) {
                parents[root] = Some((parent, LinkReason::SystemCall));
            }
        }
        parents
    }

    /// Returns an application's root span, and the request for which it sent this call.
    fn by_call(&self, parents: &[Option<(usize, LinkReason)>], call: usize) -> Option<(usize, usize)> {
        let (mut root, _) = parents[call].filter(|(above, _)| self.first(*above).is_client_span())?;
        let (served, _) =
            self.by_syscall(call, self.first(call)).filter(|(_, it)| *it == LinkReason::SystemCall)?;
        while let Some((above, _)) = parents[root] {
            if self.first(root).is_server_span() || !self.first(above).is_app_span() {
                return None;
            }
            root = above;
        }
        let last = &self.rows[self.requests[served].last()];
        (application::began_during(self.first(root), last) && !reaches(parents, served, root))
            .then_some((root, served))
    }

    fn first(&self, request: usize) -> &'a Row {
        &self.rows[self.requests[request].first()]
    }

    /// Unites the two correlation IDs of each row, since a response and the next request sent share an ID.
    fn join(&mut self) {
        for row in self.rows {
            let mut ids = row.syscalls();
            if let (Some(first), Some(second)) = (ids.next(), ids.next()) {
                let (a, b) = (self.root(row.agent_id, first), self.root(row.agent_id, second));
                if a != b {
                    self.joined.insert((row.agent_id, a.max(b)), a.min(b));
                }
            }
        }
    }

    fn root(&self, agent: u32, mut id: u64) -> u64 {
        while let Some(above) = self.joined.get(&(agent, id)) {
            id = *above;
        }
        id
    }

    fn index_request(&mut self, at: usize, request: &Request) {
        for position in &request.rows {
            let row = &self.rows[*position];
            if row.is_server_process() {
                push(self.by_client_port.entry(row.client_port).or_default(), at);
                for id in row.syscalls() {
                    push(self.served.entry((row.agent_id, self.root(row.agent_id, id))).or_default(), at);
                }
            }
            if !row.span_id.is_empty() {
                push(self.by_span.entry(row.span_numbers()).or_default(), at);
            }
            for id in row.x_request_ids() {
                push(self.by_x_request.entry(id).or_default(), at);
            }
            if !row.trace_id.is_empty() {
                push(self.by_trace.entry(row.trace_number()).or_default(), at);
            }
        }
    }

    fn parent(&self, child: usize) -> Option<(usize, LinkReason)> {
        let of_app = |at: &usize| self.rows[self.requests[*at].last()].is_app_span();
        let first = &self.rows[self.requests[child].first()];
        if let Some(parent) = self.by_span_id(child, of_app) {
            return self.forwarded_from(child).or(Some(parent));
        }
        if first.is_app_span() {
            return self.parent_of_span(child, first);
        }
        let by_syscall = || self.by_syscall(child, first);
        let by_headers = || {
            (self.by_parent_span(child)).or_else(|| self.by_x_request(child)).or_else(|| self.by_trace(child))
        };
        // Trace headers rank above the event loop heuristic, but below exact syscall correlation.
        if first.is_heuristic() { by_headers().or_else(by_syscall) } else { by_syscall().or_else(by_headers) }
    }

    /// Headers name the parent, but the connection tells apart the attempts of a proxy that retries.
    fn parent_of_span(&self, child: usize, span: &Row) -> Option<(usize, LinkReason)> {
        let named = self.by_parent_span(child);
        let served = self.by_client_port.get(&span.client_port).into_iter().flatten().copied();
        let is_served = |at: &usize| application::describes(span, &self.rows[self.requests[*at].last()]);
        let mut served = served.filter(is_served);
        let Some(request) = served.next().filter(|_| served.next().is_none()) else { return named };
        let has_header = self
            .row_with(request, |row| &row.span_id)
            .is_some_and(|it| it.span_numbers() == span.parent_numbers());
        match named {
            Some(_) if has_header => Some((request, LinkReason::ParentSpanId)),
            Some(_) => named,
            None => Some((request, LinkReason::Connection)),
        }
    }

    /// The request whose headers a proxy without instrumentation copied into this one.
    fn forwarded_from(&self, child: usize) -> Option<(usize, LinkReason)> {
        let row = self.row_with(child, |row| &row.span_id)?;
        let same_ids = self.by_span.get(&row.span_numbers())?;
        let by_syscall = self.by_syscall(child, self.first(child)).filter(|(at, _)| same_ids.contains(at));
        by_syscall.or_else(|| {
            let observed = same_ids.iter().copied().filter(|at| !self.first(*at).is_app_span());
            let observed: Vec<usize> = observed.take(CANDIDATES_MAX + 1).collect();
            self.unambiguous_parent(&observed, child, LinkReason::SpanId)
        })
    }

    /// The application span with the same span ID as this request.
    fn by_span_id(&self, child: usize, of_app: impl Fn(&usize) -> bool) -> Option<(usize, LinkReason)> {
        let row = self.row_with(child, |row| &row.span_id)?;
        if row.is_app_span() {
            return None;
        }
        let candidates = self.by_span.get(&row.span_numbers())?;
        candidates.iter().find(|at| **at != child && of_app(at)).map(|at| (*at, LinkReason::SpanId))
    }

    fn by_parent_span(&self, child: usize) -> Option<(usize, LinkReason)> {
        let row = self.row_with(child, |row| &row.parent_span_id)?;
        let candidates = self.by_span.get(&row.parent_numbers())?;
        // A network observation of the parent span is closer to an application span than the sender's own
        // span is.
        let (apps, seen): (Vec<usize>, Vec<usize>) = (candidates.iter().copied())
            .filter(|at| *at != child)
            .filter(|at| row.is_app_span() || self.encloses(*at, child, false))
            .partition(|at| self.rows[self.requests[*at].first()].is_app_span());
        // A proxy that forwards headers has the same span ID on both sides; the inner request is closer.
        self.innermost(seen.into_iter(), LinkReason::ParentSpanId)
            .or_else(|| self.innermost(apps.into_iter(), LinkReason::ParentSpanId))
    }

    fn by_syscall(&self, child: usize, first: &Row) -> Option<(usize, LinkReason)> {
        if !first.is_client_process() {
            return None;
        }
        let lists = first
            .syscalls()
            .filter_map(|id| self.served.get(&(first.agent_id, self.root(first.agent_id, id))));
        let same_process = |at: &usize| {
            let server = &self.rows[self.requests[*at].last()];
            server.pid_1 == 0 || first.pid_0 == 0 || server.pid_1 == first.pid_0
        };
        let is_guess = first.is_heuristic();
        let candidates = lists.flatten().copied().filter(|at| *at != child).filter(same_process);
        let mut candidates: Vec<usize> = candidates
            .filter(|at| self.encloses(*at, child, is_guess))
            .filter(|at| !is_guess || !self.trace_ids_differ(*at, child))
            .collect();
        candidates.sort_unstable();
        candidates.dedup();
        // Requests that arrived together on one connection share an ID, and choosing among them would be a
        // second guess.
        if is_guess && candidates.len() > 1 {
            return None;
        }
        let reason = if is_guess { LinkReason::EventLoop } else { LinkReason::SystemCall };
        self.innermost(candidates.into_iter(), reason)
    }

    /// Whether both have a trace ID and the IDs differ.
    fn trace_ids_differ(&self, parent: usize, child: usize) -> bool {
        let of = |request| self.row_with(request, |row| &row.trace_id).map(Row::trace_number);
        matches!((of(parent), of(child)), (Some(one), Some(other)) if one != other)
    }

    fn by_x_request(&self, child: usize) -> Option<(usize, LinkReason)> {
        let first = &self.rows[self.requests[child].first()];
        // A proxy forwards the ID in its requests; an ID in a response came from downstream.
        let id = first.x_request_id_0.as_str();
        let candidates = self.by_x_request.get(id).filter(|_| !id.is_empty())?;
        self.unambiguous_parent(candidates, child, LinkReason::XRequestId)
    }

    fn by_trace(&self, child: usize) -> Option<(usize, LinkReason)> {
        let row = self.row_with(child, |row| &row.trace_id)?;
        let candidates = self.by_trace.get(&row.trace_number())?;
        self.unambiguous_parent(candidates, child, LinkReason::TraceId)
    }

    /// For weak links: the innermost request that the child's client was serving at the time. If two
    /// candidates were concurrent rather than nested, the result is ambiguous and there is no link.
    fn unambiguous_parent(
        &self,
        candidates: &[usize],
        child: usize,
        reason: LinkReason,
    ) -> Option<(usize, LinkReason)> {
        if candidates.len() > CANDIDATES_MAX {
            return None;
        }
        let below = |above: usize, at: usize| self.is_adjacent(above, at) && self.encloses(above, at, true);
        let fitting = || candidates.iter().copied().filter(|at| *at != child && below(*at, child));
        let (best, reason) = self.innermost(fitting(), reason)?;
        fitting().all(|at| at == best || below(at, best)).then_some((best, reason))
    }

    /// The first row of a request in which this value is non-empty.
    fn row_with(&self, request: usize, value: impl Fn(&Row) -> &String) -> Option<&'a Row> {
        self.requests[request].rows.iter().map(|at| &self.rows[*at]).find(|row| !value(row).is_empty())
    }

    /// The candidate that started last.
    fn innermost(
        &self,
        candidates: impl Iterator<Item = usize>,
        reason: LinkReason,
    ) -> Option<(usize, LinkReason)> {
        let start = |at: usize| self.clocks.start(&self.rows[self.requests[at].last()]);
        let mut best: Option<usize> = None;
        for at in candidates {
            best = match best {
                Some(known) if known == at || start(known) >= start(at) => Some(known),
                _ => Some(at),
            };
        }
        best.map(|at| (at, reason))
    }

    /// Whether the child starts while the parent is being served and, with `whole`, also ends within it.
    fn encloses(&self, parent: usize, child: usize, whole: bool) -> bool {
        let above = &self.rows[self.requests[parent].last()];
        let below = &self.rows[self.requests[child].first()];
        // Without a response, the end time is unknown.
        let unanswered = above.l7_type == L7Type::Request as u8;
        let (start, end) = (self.clocks.start(above), self.clocks.end(above));
        let end = if unanswered { u64::MAX / 2 } else { end };
        let (begin, finish) = (self.clocks.start(below), self.clocks.end(below));
        let end = end + TOLERANCE_US;
        start <= begin + TOLERANCE_US && begin <= end && (!whole || finish <= end)
    }

    /// Whether the parent's server is the child's client.
    fn is_adjacent(&self, parent: usize, child: usize) -> bool {
        let server = &self.rows[self.requests[parent].last()];
        let client = &self.rows[self.requests[child].first()];
        let pids = server.pid_1 != 0 && client.pid_0 != 0 && server.agent_id == client.agent_id;
        if pids && server.is_server_process() && client.is_client_process() {
            return server.pid_1 == client.pid_0;
        }
        let same = |a: &str, b: &str| !a.is_empty() && a == b;
        same(&server.ip_1, &client.ip_0)
            && !(server.auto_service_id_1 != 0
                && client.auto_service_id_0 != 0
                && server.auto_service_id_1 != client.auto_service_id_0)
    }
}

fn push(index_request: &mut Vec<usize>, at: usize) {
    if index_request.last() != Some(&at) {
        index_request.push(at);
    }
}

/// Whether `to` is `from` or one of its ancestors.
fn reaches(parents: &[Option<(usize, LinkReason)>], mut from: usize, to: usize) -> bool {
    loop {
        if from == to {
            return true;
        }
        match parents[from] {
            Some((above, _)) => from = above,
            None => return false,
        }
    }
}
