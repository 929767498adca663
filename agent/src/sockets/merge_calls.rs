//! Merges similar requests into one entry with a count when there are too many for a row each. This is done
//! as early as possible, so that the steps after it cost the same for many requests as for one.

use metaflow_schema::{
    enums::{L7Protocol, L7Type, ResponseStatus},
    histogram::bucket,
};
use rustc_hash::FxHashMap;

use super::Call;
use super::Exchanges;
use crate::events::rank;

/// Merges the calls that get no row of their own. `share` of 2^32 requests keep a row.
pub fn merge_calls(calls: &mut Vec<Call>, share: u32) {
    // Index of the last merged call of each flow, status and bucket of delays: fast and slow calls stay
    // apart, so that percentiles are right.
    let mut last: FxHashMap<(u64, ResponseStatus, u8), usize> = FxHashMap::default();
    let mut kept = 0;
    for at in 0..calls.len() {
        if let Some(exchanges) = exchanges(&calls[at], share) {
            let Call { facts, session, .. } = &calls[at];
            let alike = (facts.flow_id, session.status, bucket(exchanges.duration_max_ns / 1_000));
            let before = last.insert(alike, kept);
            if let Some(before) = before.filter(|before| are_alike(&calls[*before], &calls[at])) {
                if let Some(sum) = &mut calls[before].counted {
                    add(sum, &exchanges);
                }
                last.insert(alike, before);
                continue;
            }
            calls[at].counted = Some(exchanges);
        }
        calls.swap(kept, at);
        kept += 1;
    }
    calls.truncate(kept);
}

/// The count for one call, unless the call keeps its row.
fn exchanges(call: &Call, share: u32) -> Option<Exchanges> {
    let Call { facts, session, counted, .. } = call;
    // Whether a name that does not exist is an error is decided later, for each.
    let is_decided = session.protocol != L7Protocol::Dns || session.status == ResponseStatus::Normal;
    let is_whole =
        session.l7_type == L7Type::Session && session.status != ResponseStatus::Timeout && is_decided;
    let has_row = rank(facts.ends.client_port, facts.ends.server_port, session.sequence()) <= share;
    if !is_whole || has_row || counted.is_some() {
        return None;
    }
    let duration_ns = session.response_duration?.saturating_mul(1_000);
    Some(Exchanges {
        requests: 1,
        responses: 1,
        client_errors: u32::from(session.status == ResponseStatus::ClientError),
        server_errors: u32::from(session.status == ResponseStatus::ServerError),
        duration_sum_ns: duration_ns,
        duration_max_ns: duration_ns,
    })
}

/// Whether the metrics count both calls in the same row.
fn are_alike(one: &Call, other: &Call) -> bool {
    let key = |call: &Call| {
        let Call { client_pid, server_pid, session, .. } = call;
        (*client_pid, *server_pid, session.protocol, session.end_time / 1_000_000)
    };
    let [texts, others] = [&one.session.texts, &other.session.texts];
    key(one) == key(other)
        && texts.endpoint() == others.endpoint()
        && texts.request_domain() == others.request_domain()
}

fn add(sum: &mut Exchanges, more: &Exchanges) {
    let Exchanges { requests, responses, client_errors, server_errors, duration_sum_ns, duration_max_ns } =
        more;
    sum.requests += requests;
    sum.responses += responses;
    sum.client_errors += client_errors;
    sum.server_errors += server_errors;
    sum.duration_sum_ns += duration_sum_ns;
    sum.duration_max_ns = sum.duration_max_ns.max(*duration_max_ns);
}
