//! What a filter box needs: a filter's terms, their completion, and the filter in other languages.

pub mod translation;

use metaflow_api::explore::filter::{
    Completion, CompletionRequest, FieldNames, FieldsRequest, FilterScope, FilterTerm, FilterTerms,
    Suggestion, TermsRequest,
};
use metaflow_query::filter::{
    ALIASES, Filter, STATUSES, Scope,
    syntax::{self, Site, literal},
    tag_named,
};
use metaflow_schema::enums::LogLevel;
use serde_json::Value;

use crate::{
    Reader, Store,
    reader::text,
    selection::{clauses, period::Period},
};

const SUGGESTIONS_MAX: usize = 12;
/// Values are sought among this many of the most frequent.
const VALUES_MAX: usize = 1_000;
/// The tags that are offered before anything is typed.
const COMMON: [(&str, &str); 13] = [
    ("service", "client or server"),
    ("status", "ok, error, timeout"),
    ("code", "404, 5xx"),
    ("duration", "250ms, 1s"),
    ("level", "warn, error"),
    ("endpoint", "path, method or statement"),
    ("protocol", "http, postgres"),
    ("client", "calling service"),
    ("server", "called service"),
    ("host", "machine"),
    ("namespace", "Kubernetes namespace"),
    ("pod", "Kubernetes pod"),
    ("trace", "trace ID"),
];

pub fn terms(request: &TermsRequest) -> FilterTerms {
    let (_, problems) = Filter::parse_leniently(&request.filter, scope_of(request.scope));
    let mut problems = problems.into_iter().peekable();
    let terms = syntax::terms(&request.filter).map(|written| FilterTerm {
        text: written.text.to_owned(),
        column: written.column,
        problem: problems.next_if(|problem| problem.column == written.column).map(|problem| problem.message),
    });
    FilterTerms { terms: terms.collect() }
}

pub async fn completion<S: Store>(
    reader: &Reader<S>,
    request: CompletionRequest,
) -> Result<Completion, S::Error> {
    let scope = scope_of(request.scope);
    let filter = format!("{}{}", request.page.filter, request.after);
    let Site { bytes, tag, typed } = syntax::site_at(&filter, request.page.filter.len());
    let is_value = !tag.is_empty();
    let wanted = typed.to_lowercase();
    let mut suggestions: Vec<Suggestion> = if is_value {
        let values = values(reader, tag, scope, &Period::new(&request.page, reader.now)?).await?;
        let matching =
            values.into_iter().filter(|value| !value.is_empty() && value.to_lowercase().contains(&wanted));
        matching
            .map(|label| Suggestion { inserted: literal(&label) + " ", about: String::new(), label })
            .collect()
    } else {
        let is_offered = |(name, about): &(&str, &str)| {
            name.starts_with(&wanted) && !(about.is_empty() && wanted.is_empty())
        };
        short_names()
            .filter(is_offered)
            .filter_map(|(name, about)| name_suggestion(name, about, scope))
            .collect()
    };
    suggestions.truncate(SUGGESTIONS_MAX);
    let after = if is_value { filter[bytes.end..].trim_start() } else { &filter[bytes.end..] };
    Ok(Completion {
        before: filter[..bytes.start].to_owned(),
        after: after.to_owned(),
        is_value,
        typed,
        suggestions,
    })
}

pub async fn fields<S: Store>(reader: &Reader<S>, request: FieldsRequest) -> Result<FieldNames, S::Error> {
    let scope = scope_of(request.scope);
    let rows: Vec<Vec<Value>> = reader.rows(&format!("SHOW TAGS FROM {}", raw_table(scope))).await?;
    // The first column is the name, and the last its description.
    let stored = Vec::from_iter(
        rows.iter().filter_map(|cells| Some((cells.first()?.as_str()?, cells.last()?.as_str()?))),
    );
    let is_offered = |(name, _): &(&str, &str)| {
        let is_internal = name.ends_with("_id") || name.ends_with("_key");
        !is_internal && short_names().all(|(short, _)| short != *name && tag_named(short) != *name)
    };
    let names = Vec::from_iter(short_names()).into_iter().chain(stored.into_iter().filter(is_offered));
    let fields = names.filter_map(|(name, about)| name_suggestion(name, about, scope)).collect();
    let is_filter_only = |name: &&str| {
        let sql = format!("SELECT {} FROM {}", scope.field(name), raw_table(scope));
        metaflow_query::compile(&sql, &metaflow_query::Request::at(reader.now)).is_err()
    };
    let filter_only = short_names().map(|(name, _)| name).filter(is_filter_only).map(str::to_owned).collect();
    Ok(FieldNames { fields, filter_only })
}

fn scope_of(scope: FilterScope) -> Scope {
    match scope {
        FilterScope::Services => Scope::Services,
        FilterScope::Requests => Scope::Requests,
        FilterScope::Live => Scope::Live,
        FilterScope::Spans => Scope::Spans,
        FilterScope::Logs => Scope::Logs,
    }
}

fn raw_table(scope: Scope) -> &'static str {
    match scope {
        Scope::Spans => "spans",
        Scope::Logs => "logs",
        Scope::Services | Scope::Requests | Scope::Live => "requests",
    }
}

/// The common tags with their descriptions, and then the other aliases.
fn short_names() -> impl Iterator<Item = (&'static str, &'static str)> {
    let others = ALIASES.into_iter().filter(|(alias, _)| COMMON.iter().all(|(name, _)| name != alias));
    COMMON.into_iter().chain(others.map(|(alias, _)| (alias, "")))
}

/// A filter on a tag, if the scope has the tag.
fn filter_on(name: &str, scope: Scope) -> Option<Filter> {
    Filter::parse(&format!("{name}~x"), scope).ok().filter(|_| syntax::is_tag(name))
}

fn name_suggestion(name: &str, about: &str, scope: Scope) -> Option<Suggestion> {
    let sign = if matches!(name, "duration" | "size") { '>' } else { '=' };
    filter_on(name, scope)?;
    Some(Suggestion { label: name.to_owned(), about: about.to_owned(), inserted: format!("{name}{sign}") })
}

async fn values<S: Store>(
    reader: &Reader<S>,
    name: &str,
    scope: Scope,
    period: &Period,
) -> Result<Vec<String>, S::Error> {
    let Some(filter) = filter_on(name, scope) else { return Ok(vec![]) };
    let levels = Vec::from_iter(LogLevel::ALL.iter().rev().map(|level| level.name()));
    let fixed: &[&str] = match tag_named(name) {
        "response_status_str" => &STATUSES,
        "level_str" => &levels,
        "response_code" => &["5xx", "4xx", "3xx", "2xx"],
        "response_duration" => &["10ms", "100ms", "1s", "10s"],
        "response_length" => &["1kB", "100kB", "1MB"],
        // Their values hardly repeat.
        "trace_id" | "span_id" | "body" | "request_resource" => &[],
        _ => {
            let has_metrics = raw_table(scope) == "requests" && !filter.needs_request_log();
            let table = if has_metrics { "application_map" } else { raw_table(scope) };
            let sql = format!(
                "SELECT {} AS value, Count(row) AS found {} GROUP BY value \
                 ORDER BY found DESC LIMIT {VALUES_MAX}",
                scope.field(name),
                clauses(table, vec![period.condition()])
            );
            let rows: Vec<(Value, Value)> = reader.rows(&sql).await?;
            return Ok(rows.iter().map(|(value, _)| text(value)).collect());
        }
    };
    Ok(fixed.iter().map(ToString::to_string).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::reader::tests::{reader, request, run};

    #[test]
    fn each_term_has_its_own_problem() {
        let found = terms(&request(json!({ "scope": "logs", "filter": "\"a b\"  code=4xx -host=a" }))).terms;
        let found =
            Vec::from_iter(found.iter().map(|term| (&*term.text, term.column, term.problem.as_deref())));
        let problem = Some("does not apply to logs");
        assert_eq!(found, [("\"a b\"", 1, None), ("code=4xx", 8, problem), ("-host=a", 17, None)]);
    }

    #[test]
    fn spans_are_filtered_but_not_grouped_by_their_client() {
        let found = run(fields(&reader(|_| json!([])), request(json!({ "scope": "spans" }))));
        let is_filter_only = |name: &str| found.filter_only.iter().any(|own| own == name);
        assert_eq!(["client", "size", "service"].map(is_filter_only), [true, true, false]);
    }

    #[test]
    fn names_and_values_are_completed_at_the_caret() {
        let store = reader(|_| json!([["Web 1", 9], ["", 8], ["db", 7], ["web-2", 6]]));
        for (scope, before, after, expected) in [
            ("requests", "é -du", " b", &["é -duration> b"][..]),
            ("logs", "du", "", &[]),
            ("logs", "le", "", &["level="]),
            ("spans", "a status=se", "x  b", &["a status=\"server error\" b"]),
            ("services", "host=db,we", "", &["host=db,\"Web 1\" ", "host=db,web-2 "]),
            ("logs", "trace=", "", &[]),
        ] {
            let found =
                run(completion(&store, request(json!({ "scope": scope, "filter": before, "after": after }))));
            let completed = |one: &Suggestion| format!("{}{}{}", found.before, one.inserted, found.after);
            assert_eq!(Vec::from_iter(found.suggestions.iter().map(completed)), expected, "{before}");
        }
    }
}
