//! Counts rows by their fields: by each on its own in facets, and by all together in groups.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use metaflow_api::explore::{Facet, FacetValue, Facets, GroupingRequest, RowGroup, RowGroups, Signal};
use metaflow_query::{Error, filter::tag_named};
use serde_json::Value;

use crate::{
    Reader, Store,
    reader::{Count, text},
    selection::Selected,
};

const VALUES_MAX: usize = 20;
const GROUPS_MAX: usize = 500;

pub async fn facets<S: Store>(reader: &Reader<S>, request: GroupingRequest) -> Result<Facets, S::Error> {
    let selected = Selected::new(&request.selection, reader.now)?;
    let columns = selected.fields(&request.fields)?;
    let [count, _] = selected.table.counts(true);
    let rows = selected.clauses();
    let facet = |(field, column): (&String, &String)| Facet {
        field: field.clone(),
        tag: selected.table.scope.exact_name(field),
        sql: format!(
            "SELECT {column} AS facet, {count} AS found\n{rows}\nGROUP BY facet \
             ORDER BY found DESC, toString(facet) LIMIT {VALUES_MAX}"
        ),
        ..Facet::default()
    };
    let mut facets = Vec::from_iter(request.fields.iter().zip(&columns).map(facet));
    let mut batches = BTreeMap::<_, Vec<_>>::new();
    for (index, field) in request.fields.iter().enumerate() {
        batches.entry(batch_of(selected.table.signal, field)).or_default().push((index, &*columns[index]));
    }
    let statements = Vec::from_iter(batches.values().map(|batch| batch_statement(batch, &count, &rows)));
    let reads = Vec::from_iter(statements.iter().map(|sql| reader.rows::<(String, Count)>(sql)));
    for (pair, Count(count)) in try_join_all(reads).await?.into_iter().flatten() {
        let (index, value) = pair.split_once(' ').unwrap_or_default();
        let Some(facet) = index.parse().ok().and_then(|index: usize| facets.get_mut(index)) else { continue };
        facet.has_more = facet.values.len() == VALUES_MAX;
        facet.values.extend((!facet.has_more).then(|| FacetValue { value: value.to_owned(), count }));
    }
    Ok(Facets { facets })
}

/// A client's tag or a span's attribute changes which observation of a request counts. Such fields get their
/// own statement, so that each count is that of the list that a click on it shows.
fn batch_of(signal: Signal, field: &str) -> &str {
    match signal {
        Signal::Requests if field.starts_with("attribute.") => field,
        Signal::Requests if tag_named(field).ends_with("_0") => "client",
        _ => "",
    }
}

/// Groups by all fields at once, which compares IDs, and only then adds up each field's names.
fn batch_statement(batch: &[(usize, &str)], count: &str, rows: &str) -> String {
    let list = |item: &dyn Fn(usize, &str) -> String| {
        Vec::from_iter(batch.iter().map(|(index, column)| item(*index, column))).join(", ")
    };
    format!(
        "SELECT arrayJoin([{}]) AS pair, sum(found) AS total FROM (SELECT {}, {count} AS found {rows} \
         GROUP BY {}) GROUP BY pair ORDER BY total DESC, pair LIMIT {} BY substringIndex(pair, ' ', 1)",
        list(&|index, _| format!("concat('{index} ', ifNull(toString(field_{index}), ''))")),
        list(&|index, column| format!("{column} AS field_{index}")),
        list(&|index, _| format!("field_{index}")),
        VALUES_MAX + 1,
    )
}

pub async fn groups<S: Store>(reader: &Reader<S>, request: GroupingRequest) -> Result<RowGroups, S::Error> {
    let selected = Selected::new(&request.selection, reader.now)?;
    let statement = groups_statement(&selected, &request)?;
    let rows: Vec<Vec<Value>> = reader.rows(&format!("{statement} LIMIT {}", GROUPS_MAX + 1)).await?;
    let group = |cells: &Vec<Value>| {
        let (values, measures) = cells.split_at(request.fields.len());
        let duration = |index: usize| measures.get(index).and_then(Value::as_f64);
        RowGroup {
            values: values.iter().map(text).collect(),
            count: Count::from(&measures[0]).0,
            errors: Count::from(&measures[1]).0,
            p50: duration(2),
            p95: duration(3),
            p99: duration(4),
            total: duration(5),
        }
    };
    Ok(RowGroups {
        groups: rows.iter().take(GROUPS_MAX).map(group).collect(),
        tags: request.fields.iter().map(|field| selected.table.scope.exact_name(field)).collect(),
        has_more: rows.len() > GROUPS_MAX,
        sql: format!("{statement} LIMIT {GROUPS_MAX}"),
    })
}

fn groups_statement(selected: &Selected, request: &GroupingRequest) -> Result<String, Error> {
    let [all, failed] = selected.table.counts(true);
    let mut measures = vec![("count", all), ("errors", failed)];
    if selected.table.signal != Signal::Logs {
        let duration = selected.table.scope.field("duration");
        let levels = [("p50", 0.5), ("p95", 0.95), ("p99", 0.99)];
        measures.extend(levels.map(|(name, level)| (name, format!("Percentile({duration}, {level})"))));
        measures.push(("total", format!("Sum({duration})")));
    }
    let order = if request.order.is_empty() { "-count" } else { &request.order };
    let (measure, direction) = order.strip_prefix('-').map_or((order, ""), |measure| (measure, " DESC"));
    if measures.iter().all(|(name, _)| *name != measure) {
        return Err(Error::new(format!("these groups cannot be sorted by {measure:?}")));
    }
    let keys = selected.fields(&request.fields)?.join(", ");
    if keys.is_empty() {
        return Err(Error::new("groups need at least one field"));
    }
    let measures = Vec::from_iter(measures.iter().map(|(name, sql)| format!("{sql} AS {name}")));
    Ok(format!(
        "SELECT {keys},\n  {}\n{}\nGROUP BY {keys}\nORDER BY {measure}{direction}",
        measures.join(",\n  "),
        selected.clauses()
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use serde_json::json;

    use super::*;
    use crate::reader::tests::{reader, request, run};

    #[test]
    fn facets_and_groups_include_what_was_sampled_out() {
        for (signal, count) in
            [("requests", "sum(weight) AS"), ("spans", "sum(weight) AS"), ("logs", "count() AS")]
        {
            let store = reader(|sql| {
                assert!(sql.contains(count), "{sql}");
                json!([])
            });
            let grouping = json!({ "signal": signal, "fields": ["pod", "service"] });
            assert_eq!(run(facets(&store, request(grouping.clone()))).facets.len(), 2);
            assert!(run(groups(&store, request(grouping))).sql.contains(count));
        }
    }

    #[test]
    fn fields_that_change_the_counted_side_have_their_own_statement() {
        let statements = Mutex::new(0);
        let store = reader(|sql| {
            *statements.lock().unwrap() += 1;
            (0..=VALUES_MAX)
                .filter(|_| sql.contains("pod_0"))
                .map(|at| json!([format!("3 a {at}"), 7]))
                .collect()
        });
        let fields = ["server", "client", "code", "pod_0", "attribute.a"];
        let found = run(facets(&store, request(json!({ "signal": "requests", "fields": fields }))));
        let Facet { values, has_more, .. } = &found.facets[3];
        assert_eq!((values.len(), values[1].value.as_str(), *has_more), (VALUES_MAX, "a 1", true));
        assert_eq!(*statements.lock().unwrap(), 3);
    }
}
