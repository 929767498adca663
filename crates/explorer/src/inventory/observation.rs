//! Looks up single observations for the page of a trace.

use std::collections::BTreeMap;

use futures::future::try_join;
use metaflow_api::explore::inventory::{LiveRequestKey, ObservationRequest, ObservationTags, StoredRequest};
use metaflow_query::{
    Error,
    filter::{Filter, Scope, quoted, syntax::term},
};
use metaflow_schema::{
    catalog::ROW_ID,
    enums::{Kind, ObservationPoint},
};
use serde_json::Value;

use crate::{
    Reader, Store,
    list::parse_position,
    reader::{Count, text},
};

const SIDE_TAGS: [&str; 7] = ["host", "process", "unit", "container", "pod", "pod_ns", "region"];
const REQUEST_TAGS: [&str; 5] =
    ["version", "user_agent", "request_length", "response_length", "response_result"];
/// How long after its start a row is searched for, since rows are indexed by end time.
const ROW_SECONDS_MAX: u64 = 600;

pub async fn tags<S: Store>(
    reader: &Reader<S>,
    request: ObservationRequest,
) -> Result<ObservationTags, S::Error> {
    let (columns, rows) = lookup(&request)?;
    let values = Vec::from_iter(columns.iter().map(|(_, sql)| sql.as_str()));
    let sql = format!("SELECT {} {rows} LIMIT 1", values.join(", "));
    let ObservationRequest { trace_id, logs_from, logs_to, service, .. } = &request;
    let is_own =
        Filter::from_parameters(&term("service", service), false, Scope::Logs)?.conditions().concat();
    let logs_sql = format!(
        "SELECT count(), countIf({is_own}) FROM logs \
         WHERE time >= {logs_from} AND time < {logs_to} AND trace_id = {}",
        quoted(trace_id)
    );
    let logs = async {
        if trace_id.is_empty() { Ok(vec![]) } else { reader.rows::<(Count, Count)>(&logs_sql).await }
    };
    let (found, logs) = try_join(reader.rows::<Vec<Value>>(&sql), logs).await?;
    let cells = found.first().into_iter().flatten().map(text);
    let tags = BTreeMap::from_iter(columns.into_iter().map(|(tag, _)| tag).zip(cells));
    let (Count(all), Count(own)) = logs.first().copied().unwrap_or_default();
    Ok(ObservationTags { tags, has_logs: all > 0, has_own_logs: own > 0 })
}

/// Each tag with its SQL, and the clauses that select the row.
fn lookup(request: &ObservationRequest) -> Result<(Vec<(String, String)>, String), Error> {
    let id = parse_position(&request.id, ROW_ID.len())?;
    let range = format!("time >= {} AND time <= {}", id[0] / 1_000_000, request.end_time.div_ceil(1_000_000));
    let of_side = |side: &str| SIDE_TAGS.map(|tag| (format!("{tag}{side}"), tag.to_owned()));
    let both_sides = [of_side("_0"), of_side("_1")].concat();
    // These spans are not in the request log. They have their own tags, and a few of their peer.
    let span = format!("FROM spans WHERE {range} AND span_key = {}", id[2]);
    Ok(match u8::try_from(id[3]).ok().and_then(ObservationPoint::from_number) {
        Some(ObservationPoint::App) => (both_sides, span),
        Some(ObservationPoint::ClientApp) => {
            let pod = format!("if(peer_instance_type = {}, peer_instance, '')", Kind::Pod as u8);
            let peer = [("host_1".to_owned(), "peer_host".to_owned()), ("pod_1".to_owned(), pod)];
            (of_side("_0").into_iter().chain(peer).collect(), span)
        }
        _ => {
            let tags = both_sides.into_iter().map(|(tag, _)| tag).chain(REQUEST_TAGS.map(str::to_owned));
            let rows = format!("FROM l7_flow_log WHERE {range} AND _id = {}", quoted(&request.id));
            (tags.map(|tag| (tag.clone(), tag)).collect(), rows)
        }
    })
}

pub async fn stored<S: Store>(reader: &Reader<S>, key: LiveRequestKey) -> Result<StoredRequest, S::Error> {
    let LiveRequestKey { start_time, client_port, req_tcp_seq, request_id } = key;
    let first = (start_time / 1_000_000).saturating_sub(1);
    let sql = format!(
        "SELECT _id FROM l7_flow_log WHERE time >= {first} AND time <= {} AND start_time >= {first} AND \
         start_time <= {} AND client_port = {client_port} AND req_tcp_seq = {req_tcp_seq} AND \
         request_id = {request_id} ORDER BY observation_point DESC LIMIT 1",
        first + ROW_SECONDS_MAX,
        first + 3,
    );
    let rows: Vec<(String,)> = reader.rows(&sql).await?;
    Ok(StoredRequest { id: rows.into_iter().next().map(|(id,)| id) })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::reader::tests::{reader, request, run};

    #[test]
    fn the_lines_of_a_trace_may_be_another_services() {
        let store = reader(|sql| if sql.contains("FROM logs") { json!([[1, 0]]) } else { json!([]) });
        let id = "1700000000000000-1-2-4-0-0-3";
        let end_time = 1_700_000_001_000_000_u64;
        let observation = json!({ "id": id, "end_time": end_time, "trace_id": "ab", "service": "a b" });
        let found = run(tags(&store, request(observation)));
        assert_eq!((found.has_logs, found.has_own_logs), (true, false));
    }

    #[test]
    fn each_kind_of_observation_is_read_from_its_table() {
        for (point, table, count) in [(4, "l7_flow_log", 19), (6, "spans", 9), (8, "spans", 14)] {
            let store = reader(|sql| {
                assert!(sql.contains(&format!("FROM {table} ")), "{sql}");
                json!([vec!["a"; count]])
            });
            let id = format!("1700000000000000-1-2-{point}-0-0-3");
            let found =
                run(tags(&store, request(json!({ "id": id, "end_time": 1_700_000_001_000_000_u64 }))));
            assert_eq!((found.tags.len(), &*found.tags["pod_1"], found.has_logs), (count, "a", false));
        }
    }
}
