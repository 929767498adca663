//! Translates a filter into TraceQL or LogQL, as the start of a query.

use metaflow_api::explore::{ListRequest, Signal, Translation};
use metaflow_query::{
    Error,
    filter::{Comparison, Filter, Operator, Scope, Term},
};
use serde_json::Value;

use crate::{list::Listing, selection::escaped_regex};

/// The tags that both languages have as labels.
const LABELED_TAGS: [&str; 9] = [
    "auto_service",
    "auto_namespace",
    "auto_environment",
    "host",
    "pod",
    "pod_group",
    "pod_cluster",
    "az",
    "region",
];

pub fn translation(request: &ListRequest, now: u32) -> Result<Translation, Error> {
    let sql = Listing::new(request, now)?.readable();
    let is_log = request.selection.signal == Signal::Logs;
    let scope = if is_log { Scope::Logs } else { Scope::Spans };
    let (filter, _) = Filter::parse_leniently(&request.selection.page.filter, scope);
    let mut parts = vec![];
    let mut omitted = vec![];
    for term in filter.terms {
        match if is_log { log_condition(&term) } else { span_condition(&term) } {
            Some(part) => parts.push(part),
            None => omitted.push(term.text),
        }
    }
    let query = if is_log { log_query(parts) } else { format!("{{ {} }}", parts.join(" && ")) };
    Ok(Translation { sql, query, omitted })
}

fn string(text: &str) -> String {
    Value::from(text).to_string()
}

/// A regular expression for the whole value, unless the comparison is numeric.
fn regex(operator: Operator, value: &str) -> Option<String> {
    let text = escaped_regex(value);
    match operator {
        Operator::Equal => Some(text),
        Operator::Is => Some(format!("(?i){text}")),
        Operator::StartsWith => Some(format!("(?i){text}.*")),
        Operator::Contains => Some(format!("(?is).*{text}.*")),
        _ => None,
    }
}

fn label(comparison: &Comparison) -> Option<&str> {
    let is_labeled = comparison.side() != "_0" && LABELED_TAGS.contains(&comparison.base());
    is_labeled.then(|| if comparison.base() == "auto_service" { "service" } else { comparison.base() })
}

fn span_condition(term: &Term) -> Option<String> {
    let mut parts = vec![];
    for comparison in &term.any {
        let Comparison { tag, values, .. } = comparison;
        if tag == "response_status_str" && values.len() > 1 && values.iter().all(|value| value != "normal") {
            parts.push("status = error".to_owned());
            continue;
        }
        for value in values {
            parts.push(span_comparison(comparison, value)?);
        }
    }
    Some(match (term.is_negated, parts.len()) {
        (true, _) => format!("!({})", parts.join(" || ")),
        (false, 1) => parts.concat(),
        (false, _) => format!("({})", parts.join(" || ")),
    })
}

fn span_comparison(comparison: &Comparison, value: &str) -> Option<String> {
    let sign = comparison.operator.sign();
    let is_key =
        |key: &str| key.chars().all(|letter| letter.is_ascii_alphanumeric() || "_.".contains(letter));
    let attribute = comparison.tag.split_once('.').filter(|(_, key)| is_key(key));
    let field = match (comparison.tag.as_str(), attribute) {
        ("response_duration", _) => return Some(format!("duration {} {value}us", sign?)),
        ("span_kind_str", _) => {
            let is_word = !value.is_empty() && value.chars().all(|letter| letter.is_ascii_lowercase());
            return (sign == Some("=") && is_word).then(|| format!("kind = {value}"));
        }
        ("response_status_str", _) => return (value == "normal").then(|| "status != error".to_owned()),
        ("span_name", _) => "name".to_owned(),
        ("trace_id", _) => "trace:id".to_owned(),
        ("request_type", _) => "span.http.request.method".to_owned(),
        ("response_code", _) => "span.http.response.status_code".to_owned(),
        (_, Some(("attribute", key))) => format!(".{key}"),
        (_, Some(("resource", key))) => format!("resource.{key}"),
        _ => format!("resource.metaflow.{}", label(comparison)?),
    };
    let is_number =
        value.parse::<f64>().is_ok() && !value.contains(|letter: char| letter.is_ascii_alphabetic());
    match sign {
        None if comparison.operator == Operator::Class => {
            Some(format!("({field} >= {value} && {field} < {})", value.parse::<u32>().ok()? + 100))
        }
        None => Some(format!("{field} =~ {}", string(&regex(comparison.operator, value)?))),
        Some(sign) if sign != "=" || comparison.tag == "response_code" => {
            is_number.then(|| format!("{field} {sign} {value}"))
        }
        // Attributes keep their types in TraceQL.
        Some(_) if attribute.is_some() && (is_number || matches!(value, "true" | "false")) => {
            Some(format!("({field} = {value} || {field} = {})", string(value)))
        }
        Some(_) => Some(format!("{field} = {}", string(value))),
    }
}

/// A matcher of the stream selector, or a stage if it starts with `|` or `!`.
fn log_condition(term: &Term) -> Option<String> {
    // A second comparison would be that of the sender's own name for the service.
    let comparison = term.any.first()?;
    let mut values = comparison.values.clone();
    if comparison.tag == "level_str" && values.iter().any(|level| level == "fatal") {
        values.push("critical".to_owned());
    }
    if comparison.tag == "body" && comparison.operator == Operator::Contains {
        let texts = Vec::from_iter(values.iter().map(|text| escaped_regex(text)));
        let sign = if term.is_negated { "!~" } else { "|~" };
        return Some(format!("{sign} {}", string(&format!("(?i){}", texts.join("|")))));
    }
    let sanitized = |key: &str| key.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
    let (stage, name) = match (comparison.tag.as_str(), comparison.tag.split_once('.')) {
        ("level_str", _) => ("| ", "detected_level".to_owned()),
        ("trace_id", _) => ("| ", "trace_id".to_owned()),
        (_, Some(("label", key))) => ("", sanitized(key)),
        (_, Some(("attribute", key))) => ("| ", sanitized(key)),
        (_, Some(("body", key))) => ("| json | ", sanitized(key)),
        _ => ("", format!("metaflow_{}", label(comparison)?)),
    };
    if let ([value], Operator::Equal) = (&values[..], comparison.operator) {
        return Some(format!("{stage}{name}{}{}", if term.is_negated { "!=" } else { "=" }, string(value)));
    }
    let regexes: Vec<_> =
        values.iter().map(|value| regex(comparison.operator, value)).collect::<Option<_>>()?;
    Some(format!("{stage}{name}{}{}", if term.is_negated { "!~" } else { "=~" }, string(&regexes.join("|"))))
}

fn log_query(parts: Vec<String>) -> String {
    let (stages, matchers): (Vec<_>, Vec<_>) =
        parts.into_iter().partition(|part| part.starts_with(['|', '!']));
    let selector = if matchers.is_empty() { r#"service_name=~".+""#.to_owned() } else { matchers.join(", ") };
    [vec![format!("{{{selector}}}")], stages].concat().join(" ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::reader::tests::{NOW, request};

    #[track_caller]
    fn check(signal: &str, filter: &str, query: &str, omitted: &[&str]) {
        let found =
            translation(&request(json!({ "signal": signal, "filter": filter, "fields": [] })), NOW).unwrap();
        assert_eq!(found.query, query);
        assert_eq!(found.omitted, omitted);
    }

    #[test]
    fn filters_on_spans_become_traceql() {
        let query = r#"{ resource.metaflow.service = "cart" && duration > 1000000us }"#;
        check("requests", "server=cart duration>1s", query, &[]);
        check(
            "spans",
            "-status=error attribute.n=7",
            r#"{ !(status = error) && (.n = 7 || .n = "7") }"#,
            &[],
        );
        check(
            "spans",
            r#"client=web timeout span_name="a\"b""#,
            r#"{ name = "a\"b" }"#,
            &["client=web", "timeout"],
        );
    }

    #[test]
    fn filters_on_logs_become_logql() {
        check("logs", "", r#"{service_name=~".+"}"#, &[]);
        let query = r#"{metaflow_service="cart"} !~ "(?i)a\\.b" | detected_level=~"error|fatal|critical""#;
        check("logs", "-a.b service=cart level>=error", query, &[]);
        check("logs", "level=fatal", r#"{service_name=~".+"} | detected_level=~"fatal|critical""#, &[]);
        check("logs", "label.job=x body.user.id=7 pid>3", r#"{job="x"} | json | user_id="7""#, &["pid>3"]);
    }
}
