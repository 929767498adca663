//! Reads the calls that services make: as parsed requests, as flows where nothing could be parsed, and from
//! spans where no agent runs.

use std::{collections::BTreeMap, ops::Range};

use futures::try_join;
use metaflow_query::selection::{Aggregate, Expr, ExprKind, Operator, Predicate, Selection, field};
use metaflow_schema::enums::{L7Protocol, ObservationPoint, SpanRole};

use super::{
    Keyed, Reader, SERIES_ROWS_MAX, count_columns, observed_by, observed_by_agents, side, step, sum, within,
};
use crate::Source;
use crate::series::{BUCKET_SECONDS, Counts, Series, Side, Sides, Window, join_ranges, quantile};

/// Periods that are this close are read together.
const GAP_SECONDS: u32 = 600;
/// The client spans that are joined with their servers' spans, per period. Their IDs are part of a statement.
const SAMPLED_SPANS: u64 = 2_000;
/// With fewer, the time between a client's span and a server's is chance.
const PAIRS_MIN: usize = 5;

/// Requests by client and server.
pub(crate) type Calls = BTreeMap<String, BTreeMap<String, Sides>>;
type Edges<T> = BTreeMap<(String, String), T>;

impl<S: Source> Reader<'_, S> {
    /// The calls of these clients in their incidents and baselines. Each client has an entry.
    pub(crate) async fn calls(
        &self,
        clients: &[(&str, &Window)],
        has_spans: bool,
    ) -> Result<Calls, S::Error> {
        let names = Vec::from_iter(clients.iter().map(|(name, _)| *name));
        let periods = clients.iter().flat_map(|(_, it)| it.baseline_span().into_iter().chain([it.during()]));
        let periods = join_ranges(periods, GAP_SECONDS);
        let (mut parsed, mut flows, mut spans) =
            (Edges::<Sides>::new(), Edges::<Sides>::new(), Edges::<Sides>::new());
        for period in &periods {
            let traced = async { if has_spans { self.span_edges(&names, period).await } else { Ok(vec![]) } };
            let all = try_join!(self.parsed_edges(&names, period), self.flow_edges(&names, period), traced)?;
            for (edges, rows) in [(&mut parsed, all.0), (&mut flows, all.1), (&mut spans, all.2)] {
                rows.into_iter()
                    .for_each(|(edge, side, time, it)| edges.entry(edge).or_default().add(side, time, it));
            }
        }
        let micros = |series: &Series| series.values().map(|it| it.micros).sum::<f64>();
        spans.retain(|edge, _| !parsed.contains_key(edge));
        if let Some((_, window)) = clients.first().filter(|_| !spans.is_empty()) {
            let gaps = self.add_client_sides(&mut spans, window).await;
            self.optional("the clients' spans", gaps);
        }
        parsed.extend(spans);
        // Of a TLS connection that cannot be read, only the handshake is a request.
        flows.retain(|edge, it| {
            parsed.get(edge).is_none_or(|seen| 2.0 * micros(&seen.merged()) < micros(&it.client))
        });
        for (edge, mut sides) in flows {
            for (time, seen) in parsed.remove(&edge).unwrap_or_default().merged() {
                sides.add(Side::Client, time, Counts { requests: 0.0, responses: 0.0, micros: 0.0, ..seen });
            }
            parsed.insert(edge, sides);
        }
        let mut calls: Calls = names.iter().map(|name| ((*name).to_owned(), BTreeMap::new())).collect();
        for ((client, server), sides) in parsed.into_iter().filter(|((_, server), _)| !server.is_empty()) {
            calls.entry(client).or_default().insert(server, sides);
        }
        Ok(calls)
    }

    async fn parsed_edges(&self, clients: &[&str], period: &Range<u32>) -> Result<Vec<EdgeBucket>, S::Error> {
        // A failed handshake is only in packets, and within a host, those are observed once for both sides.
        let is_of_both = Predicate::All(vec![
            field("l7_protocol").equals(L7Protocol::Tls as u8),
            field("observation_point").equals(ObservationPoint::Local as u8),
        ]);
        let selection = of_clients(Self::series(period, false), clients).group_by([is_of_both.into()]);
        let mut buckets = vec![];
        for Keyed(counts, (time, is_client, client, server, is_of_both)) in
            self.all::<Keyed<(u32, u8, String, String, u8)>>("calls", selection).await?
        {
            let sides = [side(is_client)].into_iter().chain((is_of_both == 1).then_some(Side::Client));
            buckets.extend(
                sides.map(|side| ((String::clone(&client), String::clone(&server)), side, time, counts)),
            );
        }
        Ok(buckets)
    }

    /// The times from the last packet of a request to the first of its response, where nothing is parsed.
    async fn flow_edges(&self, clients: &[&str], period: &Range<u32>) -> Result<Vec<EdgeBucket>, S::Error> {
        let selection = Selection::new("network_map.1s")
            .range(within(period))
            .filter(observed_by_agents())
            // A parser knows better, such as which requests wait by design.
            .filter(field("l7_protocol").is_in([L7Protocol::Unknown, L7Protocol::Tls].map(|it| it as u8)))
            .select([sum("art"), Aggregate::Avg("art".into())])
            .step(step(BUCKET_SECONDS))
            .group_by([observed_by(Side::Client).into()])
            .having(Expr::from(sum("art")).compare(Operator::Greater, 0))
            .order_by_descending(ExprKind::Bucket)
            .limit(SERIES_ROWS_MAX);
        let rows: Vec<(f64, f64, u32, u8, String, String)> =
            self.all("flows", of_clients(selection, clients)).await?;
        // Both sides may have a row.
        let mut buckets = BTreeMap::new();
        for (micros, mean, time, is_client, client, server) in rows {
            let requests = (micros / mean).round();
            let counts = Counts { requests, responses: requests, micros, ..Counts::default() };
            let known = buckets.entry(((client, server), time)).or_insert(counts);
            *known = if is_client == 1 { counts } else { *known };
        }
        Ok(buckets.into_iter().map(|((edge, time), counts)| (edge, Side::Client, time, counts)).collect())
    }

    /// The edges that count, among which the query core joins server spans with their parents.
    async fn span_edges(&self, clients: &[&str], period: &Range<u32>) -> Result<Vec<EdgeBucket>, S::Error> {
        let selection = Selection::new("application_map.1s")
            .range(within(period))
            .select(count_columns())
            .step(step(BUCKET_SECONDS))
            .order_by_descending(ExprKind::Bucket)
            .limit(SERIES_ROWS_MAX);
        let rows: Vec<Keyed<(u32, String, String)>> =
            self.all("calls", of_clients(selection, clients)).await?;
        let convert = |Keyed(counts, (time, client, server))| ((client, server), Side::Server, time, counts);
        Ok(rows.into_iter().map(convert).collect())
    }

    /// Edges from spans have their servers' latency. This adds what a sample of the clients' spans take
    /// longer.
    async fn add_client_sides(&self, edges: &mut Edges<Sides>, window: &Window) -> Result<(), S::Error> {
        let (Some(baseline), during) = (window.baseline.first(), window.during()) else { return Ok(()) };
        let clients = Vec::from_iter(edges.keys().map(|(client, _)| client.as_str()));
        let (before, now) = try_join!(self.span_gaps(&clients, baseline), self.span_gaps(&clients, &during))?;
        for (edge, sides) in edges {
            let Some((before, now)) = before.get(edge).zip(now.get(edge)) else { continue };
            let as_client = |(time, counts): (&u32, &Counts)| {
                let gap = if *time >= window.since { now } else { before };
                (*time, Counts { micros: counts.micros + gap * counts.requests, ..*counts })
            };
            sides.client = sides.server.iter().map(as_client).collect();
        }
        Ok(())
    }

    /// By how many microseconds a client's span is longer than its server's, on average.
    async fn span_gaps(&self, clients: &[&str], period: &Range<u32>) -> Result<Edges<f64>, S::Error> {
        let spans = |id| {
            let columns = [id, "auto_service", "duration_ns"].map(field);
            Selection::new("spans").range(within(period)).select(columns).limit(SAMPLED_SPANS)
        };
        // Span IDs are random, so the lowest are a fair sample.
        let calls = spans("span_id")
            .filter(field("auto_service").is_in(clients.iter().copied()))
            .filter(field("span_role").equals(SpanRole::Call as u8))
            .order_by(field("span_id"));
        let calls: Vec<(String, String, f64)> = self.source.select(calls).await?;
        let calls = BTreeMap::from_iter(calls.into_iter().map(|(id, client, nanos)| (id, (client, nanos))));
        let served = spans("parent_span_id")
            .filter(field("parent_span_id").is_in(calls.keys()))
            .filter(field("observation_point").equals(ObservationPoint::ServerApp as u8));
        let mut gaps = Edges::<Vec<f64>>::new();
        for (parent, server, nanos) in
            self.rows_if::<(String, String, f64)>(!calls.is_empty(), served).await?
        {
            if let Some((client, whole)) = calls.get(&parent) {
                gaps.entry((client.clone(), server)).or_default().push((whole - nanos).max(0.0) / 1e3);
            }
        }
        gaps.retain(|_, all| all.len() >= PAIRS_MIN);
        // One outlier must not decide, but lost packets delay only some calls.
        let mean = |all: &[f64]| {
            let most = quantile(all.iter().copied(), 0.97);
            all.iter().map(|gap| gap.min(most)).sum::<f64>() / all.len() as f64
        };
        Ok(gaps.into_iter().map(|(edge, all)| (edge, mean(&all))).collect())
    }
}

/// The client and server, the side that observed, and a bucket.
type EdgeBucket = ((String, String), Side, u32, Counts);

fn of_clients(selection: Selection, clients: &[&str]) -> Selection {
    selection
        .filter(field("auto_service_0").is_in(clients.iter().copied()))
        .group_by([field("auto_service_0"), field("auto_service_1")])
}
