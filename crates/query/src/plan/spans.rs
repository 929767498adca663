//! Decides how a query reads the rows that are derived from spans. It has no rules of its own.

use metaflow_counting::{
    rules::{
        Links, Side,
        findings::{Join, SpanPlan},
        spans::Spans,
        stand_ins::StandIns,
    },
    sql::Seconds,
    view::Fact,
};
use metaflow_schema::{
    Table,
    tables::{L7_FLOW_LOG, SPANS},
};

use super::{context::Context, counting::utc, needs::Needs};
use crate::{
    render::{Registry, Sql, counting::ListedCallers},
    request::ROWS_DEFAULT,
    selection::Selection,
};

/// How long after a client's span its server's may arrive. SDKs and collectors each batch for some seconds.
const SETTLING_SECONDS: i64 = 20;

/// Plans the spans in a range of one table, by what the job has found there.
pub(super) fn plan(
    context: &Context<'_>,
    registry: &Registry,
    needs: &Needs,
    table: &'static Table,
    range: &Seconds,
    has_attribute: bool,
) -> SpanPlan {
    if !Links(table).has_requests() {
        return SpanPlan::default();
    }
    let mut findings = context.clock.store.findings(range);
    if has_attribute {
        // Any span with the attribute replaces the agents' rows that lack it.
        findings.stand_ins = StandIns::default();
    }
    let from = first_single_span(context, table, range.start);
    let join = if context.preferred == Some(Side::Client) {
        warn_of_lost_callers(context, &(range.start..from.min(range.end)));
        Join::Edges { from, settled_until: i64::from(context.clock.now_seconds) - SETTLING_SECONDS }
    } else if lists_many_clients(context, registry, needs) {
        Join::Callers
    } else {
        Join::None
    };
    findings.plan(table, range, join)
}

/// The time from which a table's rows can be computed from single spans. Those expire sooner than their
/// metrics, and are dropped if the disk fills up.
fn first_single_span(context: &Context<'_>, table: &Table, start: i64) -> i64 {
    if table.interval.is_none() {
        return 0;
    }
    let store = &context.clock.store;
    let first = |table| store.retention.first_second(table, context.clock.now_seconds.into());
    let lost = store.fact(Fact::SpansLostUntil, table).filter(|_| start < store.closed_until());
    (first(&SPANS).max(first(&L7_FLOW_LOG)) / 60 * 60).max(lost.unwrap_or(0))
}

/// Metric rows lack the callers of spans, so only rollups have them where the spans are `lost`.
fn warn_of_lost_callers(context: &Context<'_>, lost: &Seconds) {
    let stand_ins = context.clock.store.findings(lost).stand_ins.without_probes();
    if !lost.is_empty() && stand_ins.is_known() && stand_ins.needs_callers() {
        let warning = format!(
            "before {} UTC, requests that only spans report have no client: the spans are no longer \
             stored, and no rollup has all tags of this query",
            utc(lost.end),
        );
        context.budget.freshness().warnings.insert(warning);
        context.budget.explain("reads no callers".to_owned());
    }
}

/// Whether a list shows clients, and cannot look them up after its limit.
fn lists_many_clients(context: &Context<'_>, registry: &Registry, needs: &Needs) -> bool {
    let Selection { distinct, limit, .. } = *context.selection;
    context.family.is_requests
        && (distinct || limit > ROWS_DEFAULT || needs.sorts_by_name)
        && ListedCallers::is_needed(registry)
}

/// The condition that a row has one of the attributes by which requests are selected or aggregated.
pub(super) fn has_attribute(context: &Context<'_>, registry: &Registry, filter: Option<&Sql>) -> Option<Sql> {
    let is_aggregated = context.is_aggregated || context.selection.distinct;
    let mut values = vec![];
    for sql in registry.keys.iter().chain(registry.arguments()).filter(|_| is_aggregated).chain(filter) {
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

/// Makes a list of requests show the callers of spans. Returns a note if spans may replace agents' rows.
pub(super) fn finish(context: &Context<'_>, registry: &mut Registry, filter: Option<&Sql>) -> Option<String> {
    let Sql::Counts(counts) = *filter?.terms().last()? else { return None };
    let counting = &counts.rule;
    let is_list = !context.grouped && !context.selection.distinct && context.selection.limit <= ROWS_DEFAULT;
    if context.family.is_requests
        && is_list
        && counting.spans != Spans::None
        && counting.stand_ins.needs_callers()
    {
        registry.callers = ListedCallers::new(registry);
    }
    counting.has_attribute.as_ref().map(|_| {
        "where only spans have an attribute, the requests are those with spans, which may be sampled"
            .to_owned()
    })
}
