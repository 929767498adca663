//! The exceptions that logs and spans report.

use std::collections::HashSet;

use futures::future::try_join;
use metaflow_api::{
    common::PageRequest,
    explore::{
        Signal,
        errors::{ExceptionGroup, Exceptions, Occurrences, OccurrencesRequest},
    },
};
use metaflow_query::{
    Error,
    filter::{Comparison, Filter, Scope, Term, quoted},
};
use serde::Deserialize;

use super::BUCKETS;
use crate::{
    Reader, Store,
    reader::Count,
    selection::{Selected, period::Period, table::Table},
};

/// Per table. The chart is the sum of the groups, so this must cover a fleet's, not just a screenful.
const GROUPS_MAX: usize = 2_000;
const OCCURRENCES_MAX: usize = 20;
/// How much of two messages is compared.
const COMPARED_CHARS_MAX: usize = 80;

/// Makes a statement on spans read one row per event. The stored columns describe only a span's first
/// exception, so these names hide them. As when those are stored, groups ignore words with a digit.
const EACH_EVENT: &str = r"WITH
  arrayJoin(arrayZip(JSONExtractArrayRaw(events), arrayEnumerate(JSONExtractArrayRaw(events)))) AS numbered,
  tupleElement(numbered, 1) AS event,
  JSONExtractString(event, 'attributes', 'exception.type') AS exception_type,
  substringUTF8(extract(JSONExtractString(event, 'attributes', 'exception.message'), '\\S[^\\r\\n]*'), 1, 300)
    AS exception_message,
  hex(cityHash64(exception_type,
    substringUTF8(replaceRegexpAll(exception_message, '[\\w.:+-]*\\d[\\w.:+-]*', ''), 1, 200))) AS alike
";
const EACH_RECORD: &str = "WITH toString(exception_group) AS alike\n";

/// A row of [`groups_statement`].
#[derive(Deserialize)]
struct GroupRow {
    group: String,
    service: String,
    kind: String,
    message: String,
    count: Count,
    first: u32,
    last: u32,
    buckets: Vec<u32>,
    counts: Vec<Count>,
}

pub async fn exceptions<S: Store>(reader: &Reader<S>, page: PageRequest) -> Result<Exceptions, S::Error> {
    let logs = reported_in(Signal::Logs, &page, reader.now)?;
    let spans = reported_in(Signal::Spans, &page, reader.now)?;
    let width = logs.period.bucket_seconds(BUCKETS);
    let sql = [&logs, &spans].map(|selected| groups_statement(selected, width));
    let (logged, traced) = try_join(reader.rows(&sql[0]), reader.rows(&sql[1])).await?;
    reader.note_limit(logged.len().max(traced.len()), GROUPS_MAX, "most frequent groups");
    let range = &logs.period.range;
    let times = Vec::from_iter((range.start / width * width..range.end).step_by(width as usize));
    let mut groups = Vec::from_iter(logged.into_iter().map(|row| group(Signal::Logs, row, &times)));
    // Programs often report an exception in both ways, with slightly different text.
    let known = HashSet::<_>::from_iter(groups.iter().map(likeness));
    let traced = traced.into_iter().map(|row| group(Signal::Spans, row, &times));
    let (hidden, others): (Vec<_>, Vec<_>) = traced.partition(|group| known.contains(&likeness(group)));
    groups.extend(others);
    if !hidden.is_empty() {
        let reason = "groups of spans left out because their service logged the same type and message";
        reader.note(format!("{reason}: {}", hidden.len()));
    }
    let is_partly_filtered = logs.filter.terms.len() < spans.filter.terms.len();
    Ok(Exceptions { times, groups, is_partly_filtered, sql: sql.into() })
}

pub async fn occurrences<S: Store>(
    reader: &Reader<S>,
    request: OccurrencesRequest,
) -> Result<Occurrences, S::Error> {
    let invalid = || Error::new("the key is not that of a group of exceptions");
    let (table, rest) = request.key.split_once(':').ok_or_else(invalid)?;
    let (group, service) = rest.split_once(':').ok_or_else(invalid)?;
    let signal = table.parse().ok().filter(|signal| *signal != Signal::Requests).ok_or_else(invalid)?;
    let own = [format!("alike = {}", quoted(group)), format!("auto_service = {}", quoted(service))];
    let selected = reported_in(signal, &request.page, reader.now)?.and(own);
    let sent_or = |name: &str, otherwise: &str| {
        let sent = match signal {
            Signal::Logs => format!("`attribute.exception.{name}`"),
            _ => format!("JSONExtractString(event, 'attributes', 'exception.{name}')"),
        };
        format!("if({sent} != '', {sent}, {otherwise})")
    };
    let sql = format!(
        "{}SELECT end_time, trace_id, span_id, host,\n  {} AS message,\n  {} AS stack\n{}\n\
         ORDER BY end_time DESC LIMIT {OCCURRENCES_MAX}",
        definitions(signal),
        sent_or("message", "exception_message"),
        sent_or("stacktrace", if signal == Signal::Logs { "body" } else { "''" }),
        selected.clauses(),
    );
    Ok(Occurrences { occurrences: reader.rows(&sql).await?, sql })
}

/// The page's filter is one on requests. Those of its terms apply that the table has the tags for.
fn reported_in(signal: Signal, page: &PageRequest, now: u32) -> Result<Selected, Error> {
    let table = Table::of(signal);
    let on_requests = Filter::from_parameters(&page.filter, page.lenient, Scope::Requests)?;
    let terms = on_requests.terms.iter().filter_map(|term| applied(term, table.scope)).collect();
    let mut more = vec!["exception_group != ''".to_owned()];
    if signal == Signal::Spans {
        more.push("JSONExtractString(event, 'name') = 'exception'".to_owned());
    }
    Ok(Selected {
        table,
        period: Period::new(page, now)?,
        filter: Filter { scope: table.scope, terms },
        more,
    })
}

/// A term on requests as one on logs or spans. What searches error messages also searches the exceptions.
fn applied(term: &Term, scope: Scope) -> Option<Term> {
    let mut any =
        Filter::parse_leniently(&term.text, scope).0.terms.pop().map(|own| own.any).unwrap_or_default();
    for search in term.any.iter().filter(|comparison| comparison.tag == "response_exception") {
        let on = |tag: &str| Comparison { tag: tag.to_owned(), ..search.clone() };
        any.extend(["exception_type", "exception_message"].map(on));
        any.extend((term.is_free_text && scope == Scope::Logs).then(|| on("auto_service")));
    }
    (!any.is_empty()).then(|| Term { any, ..term.clone() })
}

fn definitions(signal: Signal) -> &'static str {
    if signal == Signal::Logs { EACH_RECORD } else { EACH_EVENT }
}

fn groups_statement(selected: &Selected, width: u32) -> String {
    // What was sent again to another node has a second row.
    let count = match selected.table.signal {
        Signal::Logs => {
            "countIf(NOT exist(`attribute.sentry.event_id`)) + UniqExact(`attribute.sentry.event_id`)"
        }
        _ => "uniq(cityHash64(span_key, tupleElement(numbered, 2))) * sum(weight) / count()",
    };
    format!(
        "SELECT exceptions, service, any(kind) AS type, argMax(said, last) AS message,\n  \
         sum(found) AS occurrences, min(first) AS earliest, max(last) AS latest,\n  \
         groupArray(t) AS buckets, groupArray(found) AS counts\n\
         FROM ({}SELECT alike AS exceptions, auto_service AS service, time(time, {width}) AS t,\n  \
         any(exception_type) AS kind, argMax(exception_message, end_time) AS said, {count} AS found,\n  \
         min(time) AS first, max(time) AS last\n  {} GROUP BY exceptions, service, t)\n\
         GROUP BY exceptions, service ORDER BY occurrences DESC LIMIT {GROUPS_MAX}",
        definitions(selected.table.signal),
        selected.clauses()
    )
}

fn group(signal: Signal, row: GroupRow, times: &[u32]) -> ExceptionGroup {
    let GroupRow { group, service, kind, message, count: Count(count), first, last, buckets, counts: found } =
        row;
    let mut counts = vec![0; times.len()];
    for (bucket, Count(found)) in buckets.into_iter().zip(found) {
        // A sender's clock may be ahead.
        counts[times.partition_point(|start| *start <= bucket).saturating_sub(1)] += found;
    }
    let key = format!("{signal}:{group}:{service}");
    ExceptionGroup { key, service, r#type: kind, message, count, first, last, counts }
}

/// The service, the unqualified type, and the message's words that have no digit.
fn likeness(group: &ExceptionGroup) -> (String, Option<String>, String) {
    let words = group.message.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    let letters =
        words.filter(|word| !word.contains(|letter: char| letter.is_ascii_digit())).flat_map(str::chars);
    let kind = group.r#type.rsplit('.').next().map(str::to_owned);
    (group.service.clone(), kind, letters.take(COMPARED_CHARS_MAX).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::reader::tests::{reader, request, run};

    #[test]
    fn the_filter_searches_types_and_messages() {
        for filter in ["OutOfStock", "exception~OutOfStock", "-exception~OutOfStock level=warn"] {
            let page = json!({ "filter": filter, "lenient": true });
            let found = run(exceptions(&reader(|_| json!([])), request(page)));
            let searched = "exception_type ILIKE '%OutOfStock%' OR exception_message ILIKE '%OutOfStock%'";
            assert!(found.sql.iter().all(|sql| sql.contains(searched) && !sql.contains("warn")), "{filter}");
            assert!(!found.is_partly_filtered, "{filter}");
        }
    }

    #[test]
    fn an_exception_that_was_logged_and_traced_counts_once() {
        let row = |kind: &str, message: &str| json!(["g", "a:b", kind, message, 3, 61, 99, [60, 99], [1, 2]]);
        let store = reader(|sql| match sql.contains("FROM logs") {
            true => json!([row("shop.StockError", "no item 7")]),
            false => json!([row("StockError", "no item: 12"), row("StockError", "no shelf")]),
        });
        let found = run(exceptions(&store, request(json!({ "from": 60, "to": 100, "filter": "code=500" }))));
        assert_eq!(
            Vec::from_iter(found.groups.iter().map(|group| &group.key)),
            ["logs:g:a:b", "spans:g:a:b"]
        );
        let counts = &found.groups[1].counts;
        assert_eq!((counts.len(), counts[0], counts[39], found.is_partly_filtered), (40, 1, 2, true));
        assert!(store.into_notes()[0].ends_with("message: 1"));
        for group in found.groups {
            let sql = run(occurrences(&reader(|_| json!([])), request(json!({ "key": group.key })))).sql;
            assert!(sql.contains("alike = 'g' AND auto_service = 'a:b'"), "{sql}");
        }
    }
}
