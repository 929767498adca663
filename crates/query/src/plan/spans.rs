//! Decides how a query reads the rows that are derived from spans. `render::counting` has the rules.

use metaflow_schema::{
    Table,
    tables::{
        APPLICATION_MAP_1M, APPLICATION_MAP_1S, L7_FLOW_LOG, SPAN_METRICS_1S, SPANS, rollup::DEPARTURES,
    },
};

use super::{
    Planner,
    counting::{columns, server_conditions},
    range::END,
};
use crate::{
    ROWS_DEFAULT, Selection, format_time,
    render::{
        Sql,
        counting::{
            Links, Seconds, Side,
            callers::{Joined, ListedCallers},
            clients::Clients,
            minutes, overlaps,
            resent::Resent,
            spans::Spans,
            stand_ins::StandIns,
        },
        text,
    },
    rollup::Freshness,
};

const DAY: i64 = 86_400;
/// The closed seconds that queries search for copies themselves, because a retry may have just arrived.
const RETRY_SECONDS: i64 = 60;
/// How long after a client's span its server's may arrive. SDKs and collectors each batch for some seconds.
const SETTLING_SECONDS: i64 = 20;

/// See the fields of [`crate::render::counting::Counting`].
#[derive(Default)]
pub(super) struct SpanPlan {
    pub(super) spans: Spans,
    pub(super) joined: Option<Joined>,
    pub(super) stand_ins: StandIns,
    pub(super) resent: Resent,
}

impl Planner<'_> {
    /// How the spans of the `candidates` are read. `filter` is the whole condition on the rows.
    pub(super) fn spans(
        &self,
        table: &'static Table,
        range: &Seconds,
        (candidates, filter): (&Sql, Option<&Sql>),
    ) -> SpanPlan {
        if !Links(table).has_requests() {
            return SpanPlan::default();
        }
        let preflight = |sql, filter: &Sql| self.budget.preflight(&self.clock.store, sql, filter);
        let find = |table, filter: &Sql| preflight(Spans::preflight(table, range, &text(filter)), filter);
        let (from, is_edge) = (self.first_single_span(table), self.preferred == Some(Side::Client));
        // The request log has no rows for calls, and a server without spans may have callers with some.
        let may_join = (is_edge || self.lists_many_clients()) && from < range.end;
        let results =
            [find(table, candidates), if may_join { find(&SPANS, &Sql::Integer(1)) } else { Some("0") }];
        let [own, stored] = results.map(Spans::parse);
        let closed_until = i64::from(self.clock.store.rollups.unwrap_or_default().minutes_until);
        if range.end > closed_until && Spans::may_overlap(results[0]) {
            // All open minutes, whatever the range, so that statements share the preflight.
            self.warn_of_overlaps(filter, |servers| overlaps::open_preflight(&(closed_until..END), servers));
        }
        // Further preflights wait until spans are known to exist.
        let has_spans = results.iter().any(|it| it.is_some() && Spans::parse(*it) != Spans::None);
        let clients = Clients { table, range, servers: &text(candidates) };
        let names_clients = is_edge
            && Spans::has_unobserved_callers(results[1])
            && preflight(clients.preflight(), candidates) == Some("1");
        // Calls count only for edges.
        let settled_until = if is_edge { i64::from(self.clock.now_seconds) - SETTLING_SECONDS } else { 0 };
        let found = results[0].filter(|_| has_spans).and_then(|own| match self.has_attribute(filter) {
            Some(_) => Some(StandIns::default()),
            None => self.stand_ins(table, range, candidates, own),
        });
        let (is_narrowed, stand_ins) = (found.is_some(), found.unwrap_or_default());
        let stand_ins = if range.start < settled_until { stand_ins } else { stand_ins.without_calls() };
        let joined = Joined { spans: stored, from, settled_until, names_clients }
            .narrowed(&stand_ins)
            .filter(|_| own != Spans::None || table.interval.is_none() || names_clients);
        let own = stand_ins.without_calls().narrow(own);
        // Applications often have spans for HTTP, but none for their databases.
        let protocols =
            Vec::from_iter(filter.into_iter().flat_map(Sql::terms).filter(|it| is_protocol(it)).cloned());
        let is_costly =
            is_narrowed && table.interval.is_none() && (joined.is_some() || own > Spans::ByService);
        let may_lack = is_costly && !names_clients && !protocols.is_empty();
        let protocols = Sql::all(protocols);
        if own == Spans::None && joined.is_none()
            || may_lack && [table, &SPANS].map(|it| Spans::parse(find(it, &protocols))) == [Spans::None; 2]
        {
            return SpanPlan::default();
        }
        let spans = if joined.is_some() && from <= range.start { Spans::None } else { own };
        SpanPlan { spans, joined, stand_ins, resent: self.resent(table, range, has_spans) }
    }

    /// The spans of some servers that may count, once the preflights have run. `own` is the result of
    /// [`Spans::preflight`] for the table.
    fn stand_ins(
        &self,
        table: &'static Table,
        range: &Seconds,
        servers: &Sql,
        own: &str,
    ) -> Option<StandIns> {
        let (store, rendered) = (&self.clock.store, &text(servers));
        let preflight = |sql| self.budget.preflight(store, sql, servers);
        let retained_since = |table| store.retention.first_second(table, self.clock.now_seconds.into());
        let mut range = range.clone();
        if table.interval.is_none() {
            // Metrics usually reach back much further than the log.
            if range.start < retained_since(table) {
                let first = self.budget.preflight(store, StandIns::first_second(), &Sql::Integer(1))?;
                range.start = range.start.max(first.parse().ok()?);
            }
            if range.start < retained_since(&APPLICATION_MAP_1M) {
                return Some(StandIns::default());
            }
        }
        let parts = self.metrics_of(table, range);
        let found =
            Vec::from_iter(parts.iter().map(|(it, range)| preflight(Spans::preflight(it, range, rendered))));
        let mut results = vec![];
        for ((metrics, range), found) in parts.iter().zip(found) {
            let probes = if Spans::has_probes(own) { Spans::parse(Some(own)) } else { Spans::None };
            for (source, spans) in [(*metrics, Spans::parse(Some(found?))), (table, probes)] {
                if spans != Spans::None {
                    results.push(preflight(StandIns::preflight([source, metrics], range, rendered, spans)));
                }
            }
        }
        // The log's rows may be stored before their metrics.
        if results.is_empty() && Spans::parse(Some(own)) != Spans::None {
            return Some(StandIns::default());
        }
        Some(StandIns::parse(&results.into_iter().collect::<Option<Vec<_>>>()?))
    }

    /// The metrics of a range of a table. They are far fewer than the log's rows.
    fn metrics_of(&self, table: &'static Table, range: Seconds) -> Vec<(&'static Table, Seconds)> {
        if table.interval.is_some() {
            return vec![(table, range)];
        }
        let (store, now) = (&self.clock.store, self.clock.now_seconds);
        let progress = store.rollups.filter(|it| it.lag_seconds(now).is_none());
        let closed_until = progress.map_or(END, |it| it.minutes_until.into());
        let closed = (&APPLICATION_MAP_1M, range.start..range.end.min(closed_until));
        // All open minutes, whatever the range, so that statements share the preflight.
        let open = (range.end > closed_until).then_some((&APPLICATION_MAP_1S, closed_until..END));
        Some(closed).filter(|(_, it)| !it.is_empty()).into_iter().chain(open).collect()
    }

    /// Where the job has never found an overlap, this costs nothing.
    pub(super) fn warn_of_recorded_overlaps(&self, filter: Option<&Sql>) {
        let (store, range) = (&self.clock.store, minutes(&self.range.rows(1)));
        let (from, until) = store.rollups.unwrap_or_default().overlaps;
        let range = range.start.max(from.into())..range.end.min(until.into());
        if self.preferred.is_none() || !Links(self.table).has_requests() || range.is_empty() {
            return;
        }
        self.warn_of_overlaps(filter, |servers| overlaps::closed_preflight(&range, servers));
        // Hourly rollups outlive the records.
        if range.start < store.retention.first_second(&DEPARTURES, self.clock.now_seconds.into()) {
            self.record_overlap("some services");
        }
    }

    /// A query for other services has no reason to warn.
    fn warn_of_overlaps(&self, filter: Option<&Sql>, preflight: impl Fn(&str) -> String) {
        let mut servers = vec![];
        filter.iter().for_each(|filter| server_conditions(filter, &mut servers));
        servers.retain(|it| columns(it).iter().all(|name| name.starts_with("auto_service_")));
        let servers = Sql::all(servers);
        let names = self.budget.preflight(&self.clock.store, preflight(&text(&servers)), &servers);
        names.into_iter().filter(|names| !names.is_empty()).for_each(|names| self.record_overlap(names));
    }

    fn record_overlap(&self, names: &str) {
        let overlap = Some(format!(
            "requests to {names} may count twice, because agents seem to observe them under another name \
             than spans do: run an agent on the host that sends the spans, and set host.name in them"
        ));
        self.budget.record_read("reads overlaps".to_owned(), Freshness { overlap, ..Freshness::default() });
    }

    /// The time from which a table's rows can be computed from single spans.
    fn first_single_span(&self, table: &Table) -> i64 {
        let first = |table| self.clock.store.retention.first_second(table, self.clock.now_seconds.into());
        table.interval.map_or(0, |_| first(&SPANS).max(first(&L7_FLOW_LOG)) / 60 * 60)
    }

    /// The minutes of a range that have copies. Warns of those that can no longer be left out.
    fn resent(&self, table: &Table, range: &Seconds, may_search: bool) -> Resent {
        let (store, range, from) = (&self.clock.store, minutes(range), self.first_single_span(table));
        // These ranges are the same for all statements of a page.
        let recent = i64::from(store.rollups.unwrap_or_default().minutes_until) - RETRY_SECONDS;
        let searched = recent..if range.end > recent { END } else { recent };
        let sql = Resent::preflight(&(range.start / DAY * DAY..recent), &searched);
        let result = may_search.then(|| self.budget.preflight(store, sql, &Sql::Integer(1))).flatten();
        let Some(mut found) = result.and_then(Resent::parse) else {
            return Resent::anywhere_in(&(range.start.max(from)..range.end));
        };
        found.retain(|(minute, _)| range.contains(minute));
        let (expired, kept) = found.split_at(found.partition_point(|(minute, _)| *minute < from));
        if let Some((last, _)) = expired.last() {
            let lag = Some(format!(
                "up to {} spans that were resent before {} UTC count twice: they have expired, and only \
                 their metrics remain",
                expired.iter().map(|(_, copies)| copies).sum::<u64>(),
                format_time((last + 60) * 1_000_000, None).unwrap_or_default(),
            ));
            self.budget
                .record_read("reads resent spans".to_owned(), Freshness { lag, ..Freshness::default() });
        }
        Resent::in_minutes(kept.iter().map(|(minute, _)| *minute))
    }

    /// Whether a list shows clients, and cannot look them up after its limit.
    fn lists_many_clients(&self) -> bool {
        let Selection { distinct, limit, .. } = *self.selection;
        self.family.is_requests
            && (distinct || limit > ROWS_DEFAULT || self.needs.sorts_by_name)
            && ListedCallers::is_needed(&self.registry)
    }

    /// The condition that a row has one of the attributes by which requests are selected or aggregated.
    pub(super) fn has_attribute(&self, filter: Option<&Sql>) -> Option<Sql> {
        let arguments = self.registry.aggregates.iter().flat_map(|aggregate| &aggregate.arguments);
        let is_aggregated = self.grouped || self.selection.distinct;
        let mut values = vec![];
        for sql in self.registry.keys.iter().chain(arguments).filter(|_| is_aggregated).chain(filter) {
            sql.walk(&mut |part| {
                if let Sql::Call("arrayElement", operands) = part
                    && matches!(operands[..], [Sql::Column("attributes"), Sql::Text(_)])
                    && !values.contains(part)
                {
                    values.push(part.clone());
                }
            });
        }
        (!values.is_empty())
            .then(|| Sql::any(values.into_iter().map(|it| it.not_equals(Sql::text(""))).collect()))
    }

    /// Leaves out resent spans from their metrics, and from the spans themselves if the selection says so.
    /// Makes a list of requests show the callers of spans. Returns a note if spans may replace agents' rows.
    pub(super) fn finish_spans(&mut self, filter: Option<&Sql>) -> Option<String> {
        if self.selection.without_resent || self.grouped && self.table.family == SPAN_METRICS_1S.family {
            // That makes the querier look up the job's progress.
            self.budget.record_read(format!("reads {}", self.table.name), Freshness::default());
            let range = self.range.rows(self.table.interval.unwrap_or(1).into());
            self.registry.resent = self.resent(self.table, &range, true);
        }
        let Sql::Counts(counting) = *filter?.terms().last()? else { return None };
        let is_list = !self.grouped && !self.selection.distinct && self.selection.limit <= ROWS_DEFAULT;
        if self.family.is_requests
            && is_list
            && counting.spans != Spans::None
            && counting.stand_ins.needs_callers()
        {
            self.registry.callers = ListedCallers::new(&mut self.registry);
        }
        counting.has_attribute.as_ref().map(|_| {
            "where only spans have an attribute, the requests are those with spans, which may be sampled"
                .to_owned()
        })
    }
}

/// Whether a condition depends on nothing but the protocol, which a span has in the same column.
fn is_protocol(term: &Sql) -> bool {
    let mut is_plain = true;
    term.walk(&mut |part| is_plain &= !matches!(part, Sql::Computed(_) | Sql::Rendered(_) | Sql::Side));
    let columns = columns(term);
    is_plain && !columns.is_empty() && columns.iter().all(|name| *name == "l7_protocol")
}
