//! Writes terms as conditions in the SQL of `docs/sql.md`, which is then compiled like a user's.

use super::{Comparison, Operator, Scope, Term};

/// 0 is success in gRPC and DNS, but also the code of a request without a response.
const HAS_CODE: &str = "(response_code != 0 OR response_status_str = 'normal')";

/// The request's resource with `?` for each word that has a digit, as the Databases page groups keys.
pub(super) const PATTERN_TAG: &str = "request_pattern";
const PATTERN: &str =
    "replaceRegexpAll(request_resource, '[0-9a-f]{8}-[0-9a-f-]{27}|[0-9A-Za-z]*[0-9][0-9A-Za-z]*', '?')";

/// Tags of requests that have another name in `spans`.
const SPAN_TAGS: [(&str, &str); 5] = [
    ("response_duration", "duration"),
    ("response_exception", "status_message"),
    ("user_agent", "attribute.user_agent.original"),
    ("attribute.span.name", "span_name"),
    ("attribute.span.kind", "span_kind_str"),
];
/// What a span knows about the other side of its call.
const PEER_TAGS: [(&str, &str); 4] = [
    ("auto_service", "peer_service"),
    ("auto_instance", "peer_instance"),
    ("host", "peer_host"),
    ("ip", "peer_ip"),
];
/// How the tags start or end that only agents observe.
const OBSERVED_PREFIXES: [&str; 9] =
    ["x_request", "syscall", "tunnel", "socket", "sidecar", "version", "referer", "http_", "waiting"];
const OBSERVED_SUFFIXES: [&str; 3] = ["_length", "_result", "_class"];

/// An SQL string literal.
pub fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))
}

/// The SQL for a name that passes [`super::syntax::is_tag`].
pub fn identifier(tag: &str) -> String {
    match tag {
        PATTERN_TAG => PATTERN.to_owned(),
        _ if tag.contains('.') => format!("`{tag}`"),
        _ => tag.to_owned(),
    }
}

pub(super) fn span_tag(tag: &str) -> &str {
    SPAN_TAGS.iter().find(|(of_request, _)| *of_request == tag).map_or(tag, |(_, of_span)| of_span)
}

pub(super) fn of_term(term: &Term, scope: Scope) -> String {
    let alternatives = |comparison: &Comparison| match scope {
        Scope::Spans => on_spans(comparison),
        _ => on_tag(&comparison.tag, comparison),
    };
    let any = Vec::from_iter(term.any.iter().flat_map(alternatives));
    if term.is_negated { format!("NOT ({})", any.join(" OR ")) } else { either(&any) }
}

fn either(alternatives: &[String]) -> String {
    match alternatives {
        [] => "0 = 1".to_owned(),
        [only] => only.clone(),
        _ => format!("({})", alternatives.join(" OR ")),
    }
}

/// The alternatives of a comparison, for this tag instead of its own.
fn on_tag(tag: &str, Comparison { operator, values, .. }: &Comparison) -> Vec<String> {
    let subject = identifier(tag);
    if *operator == Operator::Equal && values.len() > 1 {
        let list = Vec::from_iter(values.iter().map(|value| quoted(value)));
        return vec![format!("{subject} IN ({})", list.join(", "))];
    }
    let one = |value: &String| {
        let text = value.replace('\\', "\\\\").replace('%', "\\%").replace('_', "\\_");
        let like = |pattern: &str| format!("{subject} ILIKE {}", quoted(pattern));
        let plain = format!("{subject} {} {}", operator.sign().unwrap_or_default(), quoted(value));
        match operator {
            // In a pattern without `%`, `*` is a wildcard.
            Operator::Is if !text.contains('%') => like(&text.replace('*', "\\*")),
            Operator::Is => like(&text),
            Operator::StartsWith => like(&format!("{text}%")),
            Operator::Contains => like(&format!("%{text}%")),
            Operator::Class => format!("{subject} BETWEEN {value} AND {}99", &value[..1]),
            Operator::Less | Operator::LessEqual if tag == "response_code" => {
                format!("({plain} AND {HAS_CODE})")
            }
            _ => plain,
        }
    };
    values.iter().map(one).collect()
}

/// A span's tags are those of its own side.
fn on_spans(comparison: &Comparison) -> Vec<String> {
    let tag = span_tag(&comparison.tag);
    if let Some(key) = tag.strip_prefix("attribute.") {
        return [on_tag(tag, comparison), on_tag(&format!("resource.{key}"), comparison)].concat();
    }
    let is_observed = OBSERVED_PREFIXES.iter().any(|prefix| tag.starts_with(prefix))
        || !tag.contains('.') && OBSERVED_SUFFIXES.iter().any(|suffix| tag.ends_with(suffix));
    let other_side = match comparison.side() {
        _ if is_observed => return vec![either(&[])],
        "_0" => "s-app",
        "_1" => "c-app",
        _ => return on_tag(tag, comparison),
    };
    let base = comparison.base();
    let own = format!("observation_point != '{other_side}' AND {}", either(&on_tag(base, comparison)));
    let peer = PEER_TAGS.iter().find(|(own, _)| *own == base).map(|(_, peer)| {
        format!("observation_point = '{other_side}' AND {}", either(&on_tag(peer, comparison)))
    });
    [own].into_iter().chain(peer).collect()
}
