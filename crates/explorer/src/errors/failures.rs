//! Failed requests. They are read one by one, or from the rollups if there are too many.

use futures::future::try_join;
use metaflow_api::{
    common::PageRequest,
    explore::{
        RowSelection,
        errors::{FailedRequests, FailureBucket, FailureGroup},
    },
};
use metaflow_query::filter::scan::SCANNED_MAX;
use metaflow_schema::enums::ResponseStatus;

use super::BUCKETS;
use crate::{
    Reader, Store,
    analysis::rollups,
    reader::Count,
    selection::{Selected, clauses, panel_sql},
};

const GROUPS_MAX: usize = 100;
const TOTALS: &str =
    "Sum(server_error) AS server_errors, Sum(timeout) AS timeouts, Sum(client_error) AS client_errors";
/// From this length on, the open minutes would cost more than all the rest.
const CLOSED_SECONDS: u32 = 86_400;

pub async fn failures<S: Store>(reader: &Reader<S>, page: PageRequest) -> Result<FailedRequests, S::Error> {
    let selected = Selected::new(&RowSelection { page, ..RowSelection::default() }, reader.now)?;
    let Selected { period, filter, .. } = &selected;
    let has_details = filter.needs_request_log()
        || filter.is_finer_than_edges()
        || rollups::count(reader, rollups::SERVERS, period, &filter.service_terms()).await? <= SCANNED_MAX;
    let mut conditions = filter.conditions();
    let (table, range, width) = if has_details {
        conditions.push(selected.table.is_error());
        ("requests", period.condition(), period.bucket_seconds(BUCKETS))
    } else {
        (
            rollups::of_listed_side(filter),
            period.closed_from(CLOSED_SECONDS),
            period.rollup_bucket_seconds(BUCKETS),
        )
    };
    let rows = clauses(table, [vec![range], conditions.clone()].concat());
    let buckets_sql =
        format!("SELECT time(time, {width}, 1, 0) AS t, {TOTALS}\n{rows}\nGROUP BY t ORDER BY t");
    let groups = async {
        if has_details { detailed(reader, &rows).await } else { summed(reader, &rows, table).await }
    };
    let ((groups, sql), buckets) = try_join(groups, reader.rows(&buckets_sql)).await?;
    let bucket = |(time, Count(server_errors), Count(timeouts), Count(client_errors))| FailureBucket {
        time,
        server_errors,
        timeouts,
        client_errors,
    };
    let buckets = buckets.into_iter().map(bucket).collect();
    let panel_sql = panel_sql(TOTALS, table, conditions);
    Ok(FailedRequests { groups, has_details, sql, buckets, buckets_sql, panel_sql })
}

async fn detailed<S: Store>(reader: &Reader<S>, rows: &str) -> Result<(Vec<FailureGroup>, String), S::Error> {
    let sql = format!(
        "SELECT auto_service_1 AS server, request_type, endpoint, response_status_str AS status,\n  \
         response_code AS code, any(response_exception) AS message, Sum(request) AS failed,\n  \
         max(time) AS last\n{rows}\nGROUP BY server, request_type, endpoint, status, code\n\
         ORDER BY failed DESC LIMIT {GROUPS_MAX}"
    );
    let found = reader.rows(&sql).await?;
    note_limit(reader, found.len());
    let group = |(server, method, endpoint, status, code, message, Count(count), last)| FailureGroup {
        server,
        method,
        endpoint,
        status,
        code,
        message,
        count,
        last,
    };
    Ok((found.into_iter().map(group).collect(), sql))
}

async fn summed<S: Store>(
    reader: &Reader<S>,
    rows: &str,
    table: &str,
) -> Result<(Vec<FailureGroup>, String), S::Error> {
    // No rollup has both clients and endpoints.
    let has_endpoints = table == rollups::SERVERS;
    let keys = if has_endpoints { ", request_type, endpoint" } else { "" };
    let values = if has_endpoints { keys } else { ", '' AS method, '' AS path" };
    let sql = format!(
        "SELECT auto_service_1 AS server{values}, Sum(error) + Sum(timeout) AS failed,\n  {TOTALS}\n{rows}\n\
         GROUP BY server{keys} HAVING failed > 0 ORDER BY failed DESC LIMIT {GROUPS_MAX}"
    );
    let found: Vec<(String, String, String, Count, Count, Count, Count)> = reader.rows(&sql).await?;
    note_limit(reader, found.len());
    let mut groups = vec![];
    for (server, method, endpoint, _, server_errors, timeouts, client_errors) in found {
        let endpoint = has_endpoints.then_some(endpoint);
        let all = FailureGroup { server, method, endpoint, ..FailureGroup::default() };
        for (status, Count(count)) in [
            (ResponseStatus::ServerError, server_errors),
            (ResponseStatus::Timeout, timeouts),
            (ResponseStatus::ClientError, client_errors),
        ] {
            let status = status.name().to_owned();
            groups.extend((count > 0).then(|| FailureGroup { status, count, ..all.clone() }));
        }
    }
    Ok((groups, sql))
}

fn note_limit<S: Store>(reader: &Reader<S>, groups: usize) {
    reader.note_limit(groups, GROUPS_MAX, "groups with the most failures");
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::reader::tests::{reader, request, run};

    /// The failures of a fleet with ten million requests, of which each server has few.
    fn load(filter: &str) -> FailedRequests {
        let store = reader(|sql| match sql {
            _ if sql.contains("HAVING") => json!([["shop", "GET", "/cart", 7, 5, 0, 2]]),
            _ if sql.contains("GROUP BY") => json!([]),
            _ => json!([[if sql.contains("auto_service_1 = ") { 1e4 } else { 1e7 }]]),
        });
        run(failures(&store, request(json!({ "filter": filter }))))
    }

    #[test]
    fn those_of_a_large_fleet_come_from_the_rollups() {
        for (filter, table, endpoint) in [
            ("", "application", Some("/cart")),
            ("namespace=shop", "application_map", None),
            ("client=web", "application_map", None),
        ] {
            let found = load(filter);
            assert!(!found.has_details && found.sql.contains(&format!("FROM {table} ")), "{}", found.sql);
            let groups =
                found.groups.iter().map(|group| (group.endpoint.as_deref(), &*group.status, group.count));
            assert_eq!(
                Vec::from_iter(groups),
                [(endpoint, "server error", 5), (endpoint, "client error", 2)]
            );
        }
    }

    #[test]
    fn those_of_a_narrow_filter_have_details() {
        for filter in ["server=shop", "code=503", "host=a", "cart"] {
            let found = load(filter);
            assert!(found.has_details && found.sql.contains("FROM requests "), "{filter}");
        }
    }
}
