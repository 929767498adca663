//! Translates a selection into TraceQL or LogQL, as the start of a query.

use metaflow_api::explore::{ChartArea, ListRequest, RowSelection, Signal, Translation};
use metaflow_query::{
    Error,
    filter::{Comparison, Filter, Operator, Term},
};
use metaflow_schema::enums::ResponseStatus;
use serde_json::Value;

use crate::{
    list::Listing,
    selection::{Selected, escaped_regex, pattern_regex},
};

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

/// The names of the HTTP status code, in today's semantic conventions and in earlier ones.
const CODES: [&str; 2] = ["span.http.response.status_code", "span.http.status_code"];

pub fn translation(request: &ListRequest, now: u32) -> Result<Translation, Error> {
    let sql = Listing::new(request, now)?.readable();
    let RowSelection { signal, page: _, pattern, condition, area } = &request.selection;
    let is_log = *signal == Signal::Logs;
    let mut filter = Selected::new(&request.selection, now)?.filter;
    filter.terms.extend(Filter::parse(&area_terms(area.unwrap_or_default(), is_log), filter.scope)?.terms);
    let mut parts = vec![];
    let mut omitted = Vec::from_iter((!condition.is_empty()).then(|| condition.clone()));
    for term in filter.terms {
        match if is_log { log_condition(&term) } else { span_condition(&term) } {
            Some(part) => {
                if !is_log && term.any.iter().any(|comparison| comparison.side() == "_1") {
                    omitted.push(format!("({} for calls that only their client reports)", term.text));
                }
                parts.push(part);
            }
            None => omitted.push(term.text),
        }
    }
    parts.extend((is_log && !pattern.is_empty()).then(|| format!("|~ {}", string(&pattern_regex(pattern)))));
    let query = if is_log { log_query(parts) } else { format!("{{ {} }}", parts.join(" && ")) };
    Ok(Translation { sql, query, omitted })
}

/// An area as a filter. Its times are not part of a query in these languages.
fn area_terms(ChartArea { least, most, only_errors, from: _, to: _ }: ChartArea, is_log: bool) -> String {
    let errors = if is_log { "level>=error" } else { "status=error" };
    let terms = [
        only_errors.then(|| errors.to_owned()),
        least.map(|least| format!("duration>={least}")),
        most.map(|most| format!("duration<{most}")),
    ];
    Vec::from_iter(terms.into_iter().flatten()).join(" ")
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
        let has = |status: &ResponseStatus| values.iter().any(|value| value == status.name());
        let has_errors = tag == "response_status_str" && ResponseStatus::ERRORS.iter().all(has);
        parts.extend(has_errors.then(is_failed));
        for value in values {
            if !(has_errors && ResponseStatus::ERRORS.iter().any(|status| value == status.name())) {
                parts.push(span_comparison(comparison, value)?);
            }
        }
    }
    Some(match (term.is_negated, parts.len()) {
        (true, _) => format!("!({})", parts.join(" || ")),
        (false, 1) => parts.concat(),
        (false, _) => format!("({})", parts.join(" || ")),
    })
}

fn on_code(condition: impl Fn(&str) -> String) -> String {
    format!("({})", CODES.map(condition).join(" || "))
}

/// A server leaves the status of its span unset if the client is at fault.
fn is_failed() -> String {
    format!("(status = error || (status != ok && {}))", on_code(|code| format!("{code} >= 400")))
}

fn status_condition(name: &str) -> Option<String> {
    let is_4xx = on_code(|code| format!("({code} >= 400 && {code} < 500)"));
    match ResponseStatus::ALL.iter().find(|status| status.name() == name)? {
        ResponseStatus::Normal => Some(format!("!{}", is_failed())),
        ResponseStatus::ClientError => Some(format!("(status != ok && {is_4xx})")),
        ResponseStatus::ServerError => Some(format!("({} && !{is_4xx})", is_failed())),
        _ => None,
    }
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
        ("response_status_str", _) => return status_condition(value),
        ("response_code", _) => {
            let code: u32 = value.parse().ok()?;
            let end = code.saturating_add(100);
            return match (comparison.operator, sign) {
                (Operator::Class, _) => Some(on_code(|name| format!("({name} >= {code} && {name} < {end})"))),
                (_, sign) => sign.map(|sign| on_code(|name| format!("{name} {sign} {code}"))),
            };
        }
        ("span_name", _) => "name".to_owned(),
        ("trace_id", _) => "trace:id".to_owned(),
        ("request_type", _) => "span.http.request.method".to_owned(),
        (_, Some(("attribute", key))) => format!(".{key}"),
        (_, Some(("resource", key))) => format!("resource.{key}"),
        _ => format!("resource.metaflow.{}", label(comparison)?),
    };
    let is_number =
        value.parse::<f64>().is_ok() && !value.contains(|letter: char| letter.is_ascii_alphabetic());
    let condition = match sign {
        None => Some(format!("{field} =~ {}", string(&regex(comparison.operator, value)?))),
        Some(sign) if sign != "=" => is_number.then(|| format!("{field} {sign} {value}")),
        // Attributes keep their types in TraceQL.
        Some(_) if attribute.is_some() && (is_number || matches!(value, "true" | "false")) => {
            Some(format!("({field} = {value} || {field} = {})", string(value)))
        }
        Some(_) => Some(format!("{field} = {}", string(value))),
    }?;
    // A service's other spans are its own calls and its internal work.
    let is_server = attribute.is_none() && comparison.side() == "_1";
    Some(if is_server { format!("({condition} && (kind = server || kind = consumer))") } else { condition })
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
        let query = concat!(
            r#"{ (resource.metaflow.service = "cart" && (kind = server || kind = consumer))"#,
            " && duration > 1000000us }"
        );
        let omitted = "(server=cart for calls that only their client reports)";
        check("requests", "server=cart duration>1s", query, &[omitted]);
        check("spans", "attribute.n=7 status=timeout", r#"{ (.n = 7 || .n = "7") }"#, &["status=timeout"]);
        let query = "{ !(status = error || (status != ok && \
                     (span.http.response.status_code >= 400 || span.http.status_code >= 400))) }";
        check("requests", "status=ok", query, &[]);
        check(
            "spans",
            r#"client=web timeout span_name="a\"b""#,
            r#"{ name = "a\"b" }"#,
            &["client=web", "timeout"],
        );
    }

    #[test]
    fn a_pattern_and_an_area_are_part_of_the_query() {
        let query = |list| translation(&request(list), NOW).unwrap().query;
        let area = json!({ "only_errors": true });
        assert_eq!(
            query(json!({ "signal": "logs", "fields": [], "pattern": "ok", "area": area })),
            r#"{service_name=~".+"} | detected_level=~"error|fatal|critical" |~ "^ok$""#
        );
        let slow = json!({ "signal": "spans", "fields": [], "area": { "least": 5, "most": 9 } });
        assert_eq!(query(slow), "{ duration >= 5us && duration < 9us }");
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
