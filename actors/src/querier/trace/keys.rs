//! The keys that rows of a trace share, and the selections that find more rows by them.

use std::collections::BTreeSet;

use metaflow_otlp::ids::spellings;
use metaflow_query::selection::{Literal, Predicate, Selection, TimeRange, field};

use super::row::{LOOKUP_COLUMNS, Row, columns};

/// Maximum values per statement. Even with twenty-digit numbers, this stays far below the statement length
/// limit.
pub(super) const VALUES_MAX: usize = 1_500;
/// Maximum rows per statement.
pub(super) const ROWS_MAX: usize = 10_000;
/// Longer IDs are not searched for.
const ID_BYTES_MAX: usize = 256;
/// Margin for clock skew, and for a trace that began before its first known row.
const BEFORE_SECONDS: u64 = 5;
/// Margin for ancestors, which end after the known rows: the duration of a slow request.
const AFTER_SECONDS: u64 = 60;

/// An inclusive range of request end times, in whole seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Span {
    pub from: u64,
    pub to: u64,
}

impl Span {
    /// The window that may contain rows related to these.
    pub(super) fn around(rows: &[Row]) -> Self {
        let first = rows.iter().map(|row| row.start_time).min().unwrap_or(0) / 1_000_000;
        let last = rows.iter().map(|row| row.end_time).max().unwrap_or(0) / 1_000_000;
        Self { from: first.saturating_sub(BEFORE_SECONDS), to: last.saturating_add(AFTER_SECONDS) }
    }

    /// Whether a row may be a long ancestor of the rows that this window is [around](Self::around), and uses
    /// up more than half of a margin. Other rows do not count, or a reused ID would keep moving the window.
    pub(super) fn cuts(self, row: &Row) -> bool {
        let (start, end) = (row.start_time / 1_000_000, row.end_time / 1_000_000);
        let slack = BEFORE_SECONDS / 2;
        let may_be_ancestor = end > start + slack && start <= self.from + BEFORE_SECONDS + slack;
        may_be_ancestor && (start < self.from + slack || end + AFTER_SECONDS / 2 > self.to)
    }
}

/// The values to look up rows by.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Keys {
    traces: BTreeSet<String>,
    syscalls: BTreeSet<u64>,
    requests: BTreeSet<u32>,
    responses: BTreeSet<u32>,
    x_requests: BTreeSet<String>,
}

impl Keys {
    pub(super) fn of_trace(id: &str) -> Self {
        Self { traces: spellings(id), ..Self::default() }
    }

    pub(super) fn add(&mut self, row: &Row) {
        if !row.trace_id.is_empty() && !self.traces.contains(&row.trace_id) {
            self.traces.extend(spellings(&row.trace_id));
        }
        self.syscalls.extend(row.syscalls());
        self.requests.extend(Some(row.req_tcp_seq).filter(|seq| *seq != 0));
        self.responses.extend(Some(row.resp_tcp_seq).filter(|seq| *seq != 0));
        self.x_requests.extend(row.x_request_ids().map(str::to_owned));
    }

    /// The keys that find related requests in the same process.
    pub(super) fn syscall_keys(self) -> Self {
        Self { syscalls: self.syscalls, ..Self::default() }
    }

    pub(super) fn merge(&mut self, more: Self) {
        let Self { traces, syscalls, requests, responses, x_requests } = more;
        self.traces.extend(traces);
        self.syscalls.extend(syscalls);
        self.requests.extend(requests);
        self.responses.extend(responses);
        self.x_requests.extend(x_requests);
    }

    /// The keys that are not in `known`.
    pub(super) fn without(&self, known: &Self) -> Self {
        Self {
            traces: self.traces.difference(&known.traces).cloned().collect(),
            syscalls: self.syscalls.difference(&known.syscalls).copied().collect(),
            requests: self.requests.difference(&known.requests).copied().collect(),
            responses: self.responses.difference(&known.responses).copied().collect(),
            x_requests: self.x_requests.difference(&known.x_requests).cloned().collect(),
        }
    }

    /// Whether a row matches these keys exactly, rather than just being returned by the query.
    pub(super) fn matches(&self, row: &Row) -> bool {
        let Self { traces, syscalls, requests, responses, x_requests } = self;
        traces.contains(&row.trace_id)
            || row.syscalls().any(|id| syscalls.contains(&id))
            || requests.contains(&row.req_tcp_seq)
            || responses.contains(&row.resp_tcp_seq)
            || row.x_request_ids().any(|id| x_requests.contains(id))
    }

    /// Conditions on the trace IDs, in chunks.
    pub(super) fn trace_predicates(&self) -> Vec<Predicate> {
        ids(&self.traces).chunks(VALUES_MAX).map(|ids| field("trace_id").is_in(ids.iter().cloned())).collect()
    }

    /// Builds selections, in chunks, that match any value in any of its columns. Trace IDs get their own
    /// selections, which read one column beyond the projection so that the table's index is used.
    pub(super) fn selections(&self, span: Span) -> Vec<Selection> {
        let Self { traces: _, syscalls, requests, responses, x_requests } = self;
        let mut selections: Vec<Selection> =
            self.trace_predicates().into_iter().map(|it| select(LOOKUP_COLUMNS + 1, it, span)).collect();
        let mut parts: [(&[&str], Vec<Literal>); 4] = [
            (
                &["syscall_trace_id_request", "syscall_trace_id_response"],
                syscalls.iter().copied().map(Literal::from).collect(),
            ),
            (&["req_tcp_seq"], requests.iter().copied().map(Literal::from).collect()),
            (&["resp_tcp_seq"], responses.iter().copied().map(Literal::from).collect()),
            (&["x_request_id_0", "x_request_id_1"], ids(x_requests)),
        ];
        while parts.iter().any(|(_, values)| !values.is_empty()) {
            let mut capacity = VALUES_MAX;
            let mut predicates = Vec::new();
            for (columns, values) in &mut parts {
                let taken: Vec<Literal> =
                    values.drain(..values.len().min(capacity / columns.len())).collect();
                capacity -= taken.len() * columns.len();
                if !taken.is_empty() {
                    predicates
                        .extend(columns.iter().map(|column| field(*column).is_in(taken.iter().cloned())));
                }
            }
            selections.push(lookup(Predicate::Any(predicates), span));
        }
        selections
    }
}

fn ids(texts: &BTreeSet<String>) -> Vec<Literal> {
    texts.iter().filter(|id| is_id(id)).map(Literal::from).collect()
}

/// Selects the shared columns of the rows that match `predicate` and ended in `span`. Selecting no others
/// lets ClickHouse use the projection.
pub(super) fn lookup(predicate: Predicate, span: Span) -> Selection {
    select(LOOKUP_COLUMNS, predicate, span)
}

/// Selects all columns of these rows. Filters on the table's sort key so that little else is read.
pub(super) fn full_rows(rows: &[Row]) -> Vec<Selection> {
    let selection = |rows: &[Row]| {
        let ends = || rows.iter().map(|row| row.end_time / 1_000_000);
        // Round up, since the last row ends partway through a second.
        let span = Span { from: ends().min().unwrap_or(0), to: ends().max().unwrap_or(0) + 1 };
        let among = |column: &str, value: fn(&Row) -> u64| {
            field(column).is_in(rows.iter().map(value).collect::<BTreeSet<_>>())
        };
        let predicate = Predicate::All(vec![
            among("auto_service_type_1", |row| row.auto_service_type_1.into()),
            among("auto_service_id_1", |row| row.auto_service_id_1.into()),
            among("l7_protocol", |row| row.protocol_number.into()),
            among("end_time", |row| row.end_time),
            among("agent_id", |row| row.agent_id.into()),
        ]);
        select(usize::MAX, predicate, span)
    };
    rows.chunks(VALUES_MAX).map(selection).collect()
}

/// Selects up to `count` leading columns of [`Row`].
pub(super) fn select(count: usize, predicate: Predicate, Span { from, to }: Span) -> Selection {
    Selection::new("l7_flow_log")
        .range(TimeRange::between(from, to))
        .filter(predicate)
        .select(columns().into_iter().take(count))
        .stored_tags()
        .limit(ROWS_MAX as u64)
}

/// Whether a string can be searched for as an ID. No real ID has quotes, backslashes or control characters.
pub(super) fn is_id(text: &str) -> bool {
    let plain = |byte: u8| (b' '..=b'~').contains(&byte) && byte != b'\'' && byte != b'\\';
    !text.is_empty() && text.len() <= ID_BYTES_MAX && text.bytes().all(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_selection_compiles_and_holds_its_values() {
        let mut keys = Keys::of_trace("0af7651916cd43dd8448eb211c80319c");
        for nth in 0..4_000_u32 {
            keys.add(&Row {
                syscall_trace_id_request: u64::MAX - u64::from(nth),
                req_tcp_seq: u32::MAX - nth,
                resp_tcp_seq: nth,
                x_request_id_0: format!("request {nth}"),
                ..Row::default()
            });
        }
        keys.x_requests.insert("it's".to_owned());
        keys.x_requests.insert("a\\".to_owned());
        let selections = keys.selections(Span { from: 1_700_000_000, to: 1_700_000_100 });
        assert_eq!(selections.len(), 1 + (2 * 4_000 + 4_000 + 3_999 + 2 * 4_000_usize).div_ceil(VALUES_MAX));
        let mut all = String::new();
        for selection in selections {
            let statement = selection.compile(&metaflow_query::Request::at(1_700_000_000)).unwrap();
            let sql = statement.sql;
            assert_eq!(statement.columns.len(), LOOKUP_COLUMNS + usize::from(sql.contains("trace_id IN")));
            assert!(sql.contains("toDateTime(1700000000"), "{sql}");
            all.push_str(&sql);
        }
        assert!(all.contains("18446744073709551615") && !all.contains('\\'));
    }

    #[test]
    fn only_a_long_ancestor_widens_the_window() {
        let row = |start: u64, end: u64| Row {
            start_time: start * 1_000_000,
            end_time: end * 1_000_000,
            ..Row::default()
        };
        let window = Span::around(&[row(100, 101)]);
        for (start, end, expected) in
            [(70, 102, true), (100, 150, true), (99, 105, false), (95, 96, false), (140, 160, false)]
        {
            assert_eq!(window.cuts(&row(start, end)), expected, "{start} to {end}");
        }
    }

    #[test]
    fn keys_are_searched_once() {
        let row = Row { trace_id: "a".into(), syscall_trace_id_request: 7, ..Row::default() };
        let (mut known, mut all) = (Keys::default(), Keys::default());
        known.add(&row);
        all.add(&row);
        assert_eq!(all.without(&known), Keys::default());
        all.add(&Row { syscall_trace_id_response: 8, ..row });
        assert_eq!(all.without(&known).syscalls, BTreeSet::from([8]));
        assert!(Keys::default().selections(Span { from: 0, to: 1 }).is_empty());
    }
}
