//! Finds what sets an area of the chart apart. It reads a random sample of the area and one of the other
//! rows, with all their fields, so the number of statements does not depend on how many attributes there are.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use futures::future::try_join_all;
use metaflow_api::explore::{AreaComparison, ChartArea, Difference, RowField, RowSelection, Signal};
use metaflow_query::{
    Error,
    filter::{
        Filter, Scope,
        syntax::{is_tag, term},
    },
};
use serde_json::Value;

use crate::{
    Reader, Store,
    list::details::{all_fields, fields_of},
    selection::{Selected, area_conditions, table::SPAN_ATTRIBUTES},
};

/// Gives each share to about three percentage points.
const SAMPLE_ROWS: usize = 1_000;
/// Bounds the result. A longer JSON line is cut, and has no fields.
const BODY: &str = "left(body, 4096)";
const DIFFERENCE_MIN: f64 = 0.05;
/// Thousands of values are examined, so a usual threshold would report chance.
const STANDARD_ERRORS_MIN: f64 = 4.0;
/// A value that fewer rows have, such as an ID, describes no group.
const ROWS_MIN: usize = 3;
/// A number with more distinct values is a measurement, and is compared with a threshold.
const CATEGORIES_MAX: usize = 20;
const IGNORED: [&str; 4] = ["duration", "trace", "span_id", "parent_span_id"];

/// How many rows of a sample have each value of each field.
#[derive(Debug, Default)]
struct Sample {
    rows: usize,
    fields: HashMap<String, BTreeMap<String, usize>>,
    /// The fields in the order of a row's details, which has the most telling first.
    order: Vec<String>,
}

pub async fn compare<S: Store>(
    reader: &Reader<S>,
    selection: RowSelection,
) -> Result<AreaComparison, S::Error> {
    let area = selection.area.unwrap_or_default();
    let own = Selected::new(&RowSelection { area: None, ..selection }, reader.now)?;
    let mut sources = Vec::from(sides(&own, area)?);
    if own.table.signal == Signal::Requests {
        // A request that an agent observed lacks its span's attributes.
        let filter = Filter { scope: Scope::Spans, ..own.filter.clone() };
        let more = vec!["observation_point = 's-app'".to_owned()];
        sources.extend(sides(&Selected { table: &SPAN_ATTRIBUTES, filter, more, ..own }, area)?);
    }
    let sql = Vec::from_iter(sources.iter().map(statement));
    let results = try_join_all(Vec::from_iter(sql.iter().map(|sql| reader.rows::<Vec<Value>>(sql)))).await?;
    let sample = |(source, rows): (&Selected, Vec<Vec<Value>>)| {
        let is_renamed = std::ptr::eq(source.table, &SPAN_ATTRIBUTES);
        let fields = rows.iter().map(|cells| fields_of(source.table, cells));
        Sample::new(fields.map(|fields| if is_renamed { as_request_attributes(fields) } else { fields }))
    };
    let samples = Vec::from_iter(sources.iter().zip(results).map(sample));
    Ok(AreaComparison { sql, ..summary(&samples, area.only_errors) })
}

/// The rows inside the area, and the others.
fn sides(selected: &Selected, area: ChartArea) -> Result<[Selected; 2], Error> {
    let inside = area_conditions(selected.table, area).join(" AND ");
    if inside.is_empty() {
        return Err(Error::new("a comparison needs an area"));
    }
    Ok([inside.clone(), format!("NOT ({inside})")].map(|condition| selected.and([condition])))
}

fn statement(selected: &Selected) -> String {
    format!(
        "SELECT {}\n{}\nORDER BY cityHash64({}) LIMIT {SAMPLE_ROWS}",
        all_fields(selected.table, BODY),
        selected.clauses(),
        selected.table.keys.join(", ")
    )
}

/// The request log has the attributes of a span and of its resource together, in lower case.
fn as_request_attributes(fields: Vec<RowField>) -> Vec<RowField> {
    let key = |name: &str| name.split_once('.').unwrap_or_default().1.to_lowercase();
    let renamed = BTreeMap::from_iter(fields.into_iter().map(|field| (key(&field.name), field.value)));
    renamed.into_iter().map(|(key, value)| RowField { name: format!("attribute.{key}"), value }).collect()
}

/// `samples` are pairs of the area and the rest.
fn summary(samples: &[Sample], only_errors: bool) -> AreaComparison {
    let mut examined = BTreeSet::new();
    let mut found: Vec<Difference> = vec![];
    let mut identities = BTreeSet::new();
    for [selected, rest] in
        samples.as_chunks::<2>().0.iter().filter(|[own, rest]| own.rows.min(rest.rows) > 0)
    {
        let is_examined =
            |field: &&String| !(IGNORED.contains(&field.as_str()) || only_errors && is_outcome(field));
        examined.extend(selected.order.iter().chain(&rest.order).filter(is_examined));
        let claimed = BTreeSet::from_iter(found.iter().map(claim));
        let all =
            selected.order.iter().filter(is_examined).flat_map(|field| differences(field, selected, rest));
        found.extend(all.filter(|one| !claimed.contains(&claim(one)) && identities.insert(identity(one))));
    }
    found.iter_mut().filter(|one| !is_tag(&one.field)).for_each(|one| one.term.clear());
    found.sort_by(|first, second| (second.selected - second.rest).total_cmp(&(first.selected - first.rest)));
    AreaComparison {
        differences: found,
        fields: examined.len(),
        selected: samples[0].rows,
        rest: samples[1].rows,
        is_comparable: samples[0].rows.min(samples[1].rows) >= ROWS_MIN,
        sql: vec![],
    }
}

/// These would only restate that errors were selected.
fn is_outcome(field: &str) -> bool {
    match field.rsplit_once('.') {
        Some((_, key)) => {
            ["level", "severity", "detected_level"].contains(&key) || key.ends_with("status_code")
        }
        None => ["status", "code", "level", "severity_text"].contains(&field),
    }
}

/// Each pair of samples has its own threshold for a measurement.
fn claim(one: &Difference) -> String {
    if one.term[one.field.len()..].starts_with('>') { one.field.clone() } else { one.term.clone() }
}

/// Several fields often have the same name or path in the same rows. One of them is enough.
fn identity(one: &Difference) -> String {
    let is_flag = ["true", "false"].iter().any(|flag| one.value.eq_ignore_ascii_case(flag));
    let is_name = !is_flag && one.value.contains(|letter: char| letter.is_ascii_alphabetic());
    if is_name { format!("{} {}", one.value, one.selected) } else { one.term.clone() }
}

/// A field's values that are significantly more common in the area.
fn differences(field: &str, selected: &Sample, rest: &Sample) -> Vec<Difference> {
    let none = BTreeMap::new();
    let [own, others] = [selected, rest].map(|sample| sample.fields.get(field).unwrap_or(&none));
    let significant = |(value, term, counts): (String, String, [usize; 2])| {
        let [sizes, counts] = [[selected.rows, rest.rows], counts].map(|pair| pair.map(|rows| rows as f64));
        let pooled = (counts[0] + counts[1]) / (sizes[0] + sizes[1]);
        let error = (pooled * (1.0 - pooled) * (1.0 / sizes[0] + 1.0 / sizes[1])).sqrt();
        let shares = [counts[0] / sizes[0], counts[1] / sizes[1]];
        let is_significant = shares[0] - shares[1] >= DIFFERENCE_MIN.max(STANDARD_ERRORS_MIN * error);
        let difference =
            Difference { field: field.to_owned(), value, term, selected: shares[0], rest: shares[1] };
        (counts[0] >= ROWS_MIN as f64 && is_significant).then_some(difference)
    };
    let values = own.iter().filter(|(value, _)| !value.is_empty()).map(|(value, rows)| {
        (value.clone(), term(field, value), [*rows, others.get(value).copied().unwrap_or(0)])
    });
    let above =
        threshold(own, others).map(|(limit, rows)| (format!("> {limit}"), format!("{field}>{limit}"), rows));
    values.chain(above).filter_map(significant).collect()
}

/// For a measurement, its 95th percentile outside the area, and how many rows of each sample exceed that.
fn threshold(own: &BTreeMap<String, usize>, others: &BTreeMap<String, usize>) -> Option<(f64, [usize; 2])> {
    if BTreeSet::from_iter(own.keys().chain(others.keys())).len() <= CATEGORIES_MAX {
        return None;
    }
    let number = |value: &str| {
        let is_plain = value.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        value.parse().ok().filter(|number: &f64| is_plain && *number < 1e12)
    };
    let numbers = |values: &BTreeMap<String, usize>| {
        let mut all = vec![];
        for (value, rows) in values.iter().filter(|(value, _)| !value.is_empty()) {
            all.extend(std::iter::repeat_n(number(value)?, *rows));
        }
        all.sort_by(f64::total_cmp);
        Some(all)
    };
    let samples = [numbers(own)?, numbers(others)?];
    let limit = *samples[1].get(samples[1].len() * 95 / 100)?;
    Some((limit, samples.map(|sample| sample.into_iter().filter(|number| *number > limit).count())))
}

impl Sample {
    fn new(rows: impl Iterator<Item = Vec<RowField>>) -> Self {
        let mut sample = Self::default();
        for row in rows {
            sample.rows += 1;
            for RowField { name, value } in row {
                if !sample.fields.contains_key(&name) {
                    sample.order.push(name.clone());
                }
                *sample.fields.entry(name).or_default().entry(value).or_default() += 1;
            }
        }
        sample
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        reader::tests::{reader, request, run},
        selection::table::Table,
    };

    fn sample(rows: usize, values: impl Fn(usize) -> [String; 4]) -> Sample {
        let field = |(name, value): (&str, String)| RowField { name: name.to_owned(), value };
        let row = |at| ["tenant", "id", "zone", "items"].into_iter().zip(values(at)).map(field).collect();
        Sample::new((0..rows).map(row))
    }

    #[test]
    fn values_and_thresholds_are_reported_but_neither_ids_nor_chance() {
        let zone = |is_first: bool| if is_first { "a" } else { "b" }.to_owned();
        let selected =
            sample(20, |at| ["acme".into(), format!("s{at}"), zone(at % 3 > 0), (500 + at).to_string()]);
        let rest = sample(1_000, |at| {
            [format!("t{}", at % 7), format!("r{at}"), zone(at % 2 > 0), (at % 100).to_string()]
        });
        let found = summary(&[selected, rest], false).differences;
        let found = Vec::from_iter(found.iter().map(|one| (one.term.as_str(), one.selected, one.rest)));
        assert_eq!(found, [("tenant=acme", 1.0, 0.0), ("items>95", 1.0, 0.04)]);
    }

    #[test]
    fn requests_that_agents_observed_are_compared_by_the_attributes_of_their_spans() {
        let table = Table::of(Signal::Requests);
        let store = reader(|sql| {
            let attributes = json!({ "Tenant": if sql.contains("NOT (") { "other" } else { "acme" } });
            let row = match sql.contains("FROM spans") {
                true => json!(["{}", attributes.to_string()]),
                false => json!(vec![""; table.tags.split_whitespace().count() + table.maps.len()]),
            };
            json!(vec![row; 50])
        });
        let found =
            run(compare(&store, request(json!({ "signal": "requests", "area": { "least": 1_000 } }))));
        assert_eq!(Vec::from_iter(found.differences.iter().map(|one| &one.term)), ["attribute.tenant=acme"]);
    }
}
