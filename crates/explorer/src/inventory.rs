//! Lists of what there is: names, namespaces, kinds of data and profiled processes.

pub mod observation;
pub mod profiles;

use std::collections::BTreeSet;

use futures::future::try_join_all;
use metaflow_api::common::PageRequest;
use metaflow_api::explore::inventory::{
    Arrivals, ArrivalsRequest, HitKind, Namespace, Namespaces, SearchHit, SearchRequest, SearchResult,
};
use metaflow_query::filter::{Comparison, Filter, Operator, Scope, Term};
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::{
    Reader, Store,
    reader::text,
    selection::{clauses, period::Period},
};

/// The hourly rollups serve this range, so it costs little however large the cluster is.
const RECENT_SECONDS: u32 = 86_400;
/// Hits per kind. More are read, so that the closest can be chosen.
const HITS_MAX: usize = 6;
const READ_MAX: usize = 200;

pub async fn search<S: Store>(reader: &Reader<S>, request: SearchRequest) -> Result<SearchResult, S::Error> {
    let contains = |tag: &str| {
        let values = vec![request.text.clone()];
        let any = vec![Comparison { tag: tag.to_owned(), operator: Operator::Contains, values }];
        let term = Term { text: String::new(), is_free_text: false, is_negated: false, any };
        Filter { scope: Scope::Services, terms: vec![term] }.conditions().concat()
    };
    // In `WHERE`, the text would be sought in every pod that ever ran.
    let is_hit = contains("hit");
    let recent = Period::last(RECENT_SECONDS, reader.now).closed_from(RECENT_SECONDS);
    let active = |tag: &str, table: &str| {
        format!("SELECT {tag} AS hit FROM {table} WHERE {recent} GROUP BY hit HAVING {is_hit}")
    };
    // These come from the dictionary, and so read no rows.
    let named = |tag: &str| vec![format!("SHOW TAG {tag} VALUES WHERE {}", contains(tag))];
    let services = vec![active("auto_service", "application"), active("auto_service_0", "application_map")];
    let statements = [services, vec![active("pod", "application")], named("host")];
    let reads = Vec::from_iter(statements.iter().map(|sql| closest(reader, sql, &request.text)));
    let mut lists = try_join_all(reads).await?;
    if lists[0].is_empty() {
        lists.push(closest(reader, &named("app_service"), &request.text).await?);
    }
    // Pods that serve nothing or are long gone are so many that they are searched last.
    if lists[0].is_empty() && lists[1].is_empty() {
        lists[1] = closest(reader, &named("pod"), &request.text).await?;
    }
    let has_more = lists.iter().any(|names| names.len() > HITS_MAX);
    let kinds = [HitKind::Service, HitKind::Pod, HitKind::Host, HitKind::Sender].into_iter().zip(lists);
    let hits = kinds
        .flat_map(|(kind, names)| names.into_iter().take(HITS_MAX).map(move |name| SearchHit { kind, name }));
    Ok(SearchResult { hits: hits.collect(), has_more })
}

/// The names in the statements' last columns: those that start with the text first, and then the shortest.
async fn closest<S: Store>(
    reader: &Reader<S>,
    statements: &[String],
    typed: &str,
) -> Result<Vec<String>, S::Error> {
    let limited = Vec::from_iter(statements.iter().map(|sql| format!("{sql} LIMIT {READ_MAX}")));
    let reads = Vec::from_iter(limited.iter().map(|sql| reader.rows::<Vec<Value>>(sql)));
    let rows = try_join_all(reads).await?.concat();
    let mut names =
        Vec::from_iter(BTreeSet::from_iter(rows.iter().filter_map(|cells| cells.last().map(text))));
    let typed = typed.to_lowercase();
    names.sort_by_cached_key(|name| (!name.to_lowercase().starts_with(&typed), name.len()));
    Ok(names)
}

pub async fn namespaces<S: Store>(reader: &Reader<S>, page: PageRequest) -> Result<Namespaces, S::Error> {
    let filter = Filter::from_parameters(&page.filter, page.lenient, Scope::Services)?;
    let range = Period::new(&page, reader.now)?.closed_from(RECENT_SECONDS);
    let sql = format!(
        "SELECT auto_environment, auto_namespace, Sum(request) {} GROUP BY auto_environment, auto_namespace",
        clauses("application", [vec![range], filter.conditions()].concat())
    );
    let rows: Vec<(String, String, IgnoredAny)> = reader.rows(&sql).await?;
    let namespaces = rows.into_iter().map(|(environment, namespace, _)| Namespace { environment, namespace });
    Ok(Namespaces { namespaces: namespaces.collect() })
}

pub async fn arrivals<S: Store>(reader: &Reader<S>, request: ArrivalsRequest) -> Result<Arrivals, S::Error> {
    let range = Vec::from_iter(request.last.map(|seconds| format!("time > now() - {seconds}")));
    // Each part stops at its first row.
    let parts = ["application", "spans", "logs", "samples"].map(|table| {
        format!("SELECT '{table}' AS kind FROM (SELECT time {} LIMIT 1)", clauses(table, range.clone()))
    });
    let rows: Vec<(String,)> = reader.rows(&parts.join(" UNION ALL ")).await?;
    Ok(Arrivals { tables: rows.into_iter().map(|(table,)| table).collect() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::reader::tests::{reader, request, run};

    #[test]
    fn a_service_that_only_sends_requests_is_found() {
        let store =
            reader(|sql| if sql.contains("auto_service_0") { json!([["shopper"]]) } else { json!([]) });
        let found = run(search(&store, request(json!({ "text": "shop" })))).hits;
        assert_eq!(found, [SearchHit { kind: HitKind::Service, name: "shopper".to_owned() }]);
    }

    #[test]
    fn all_pods_and_the_senders_of_logs_are_only_searched_without_other_hits() {
        let hits = |has_services: bool| {
            let store = reader(|sql| match sql.split_whitespace().nth(2) {
                _ if has_services && sql.starts_with("SELECT auto_service") => {
                    json!([["my-cart"], ["Carts-and-more"]])
                }
                Some(tag @ ("pod" | "app_service")) => json!([[7, format!("cart-{tag}")]]),
                _ => json!([]),
            });
            let found = run(search(&store, request(json!({ "text": "cart '%" })))).hits;
            let closest = run(search(&store, request(json!({ "text": "cart" })))).hits;
            assert_eq!(found.len(), closest.len());
            Vec::from_iter(closest.iter().map(|hit| format!("{} {}", hit.kind, hit.name)))
        };
        assert_eq!(hits(true), ["service Carts-and-more", "service my-cart"]);
        assert_eq!(hits(false), ["pod cart-pod", "sender cart-app_service"]);
    }
}
