//! The filter syntax of `docs/filters.md`, such as `shop code=5xx duration>1s -curl`.
//!
//! The UI has the same syntax in `ui/src/shared/filter`. Both are tested with its `filter.cases.json`.

use metaflow_api::live::ObservedRequest;
use metaflow_schema::enums::{LogLevel, ResponseStatus};
use metaflow_schema::names::plain_names;

use crate::Failure;

/// Aliases for frequently used tags.
const TAGS: [(&str, &str); 21] = [
    ("service", "auto_service"),
    ("client", "auto_service_0"),
    ("server", "auto_service_1"),
    ("instance", "auto_instance"),
    ("environment", "auto_environment"),
    ("namespace", "auto_namespace"),
    ("cluster", "pod_cluster"),
    ("workload", "pod_group"),
    ("zone", "az"),
    ("protocol", "l7_protocol_str"),
    ("status", "response_status_str"),
    ("method", "request_type"),
    ("domain", "request_domain"),
    ("resource", "request_resource"),
    ("exception", "response_exception"),
    ("code", "response_code"),
    ("duration", "response_duration"),
    ("size", "response_length"),
    ("port", "server_port"),
    ("trace", "trace_id"),
    ("level", "level_str"),
];
const SIGNS: [&str; 8] = ["!=", "!~", "<=", ">=", "=", "~", "<", ">"];
const DURATIONS: [(&str, f64); 7] =
    [("", 1.0), ("us", 1.0), ("µs", 1.0), ("ms", 1e3), ("s", 1e6), ("m", 6e7), ("h", 3.6e9)];
const SIZES: [(&str, f64); 8] = [
    ("", 1.0),
    ("b", 1.0),
    ("kb", 1e3),
    ("mb", 1e6),
    ("gb", 1e9),
    ("kib", 1_024.0),
    ("mib", 1_048_576.0),
    ("gib", 1_073_741_824.0),
];
/// 0 is success in gRPC and DNS, but also the code of a request without a response.
const HAS_CODE: &str = "(response_code != 0 OR response_status_str = 'normal')";
/// Prefixes of the columns that only one scope has.
const ONLY_LOGS: [&str; 4] = ["level", "body", "severity", "label."];
const ONLY_REQUESTS: [&str; 7] =
    ["request_", "response_", "l7_", "endpoint", "server_port", "client_port", "user_agent"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    Requests,
    Logs,
}

/// Conditions that must all hold.
#[derive(Debug)]
pub(crate) struct Filter(Vec<Condition>);

/// A term that holds if any comparison does, or if negated, none.
#[derive(Debug)]
struct Condition {
    text: String,
    any: Vec<Comparison>,
    is_negated: bool,
}

#[derive(Debug)]
struct Comparison {
    column: String,
    operator: Operator,
    value: String,
}

#[derive(Debug, Clone, Copy)]
enum Operator {
    /// `=`, `<`, `<=`, `>` or `>=`.
    Sign(&'static str),
    /// This and the next two ignore case.
    Is,
    Starts,
    Contains,
    /// A hundred codes from this one on.
    Class(u32),
}

impl Filter {
    /// The node validates tag names.
    pub(crate) fn parse(filter: &str, scope: Scope) -> Result<Self, Failure> {
        let mut conditions = Vec::new();
        for text in split(filter, char::is_whitespace) {
            let condition = condition(text, scope);
            conditions.extend(condition.map_err(|problem| Failure::Usage(format!("{text}: {problem}")))?);
        }
        Ok(Self(conditions))
    }

    /// Conditions for a `WHERE` clause.
    pub(crate) fn sql(&self) -> Vec<String> {
        let sql = |Condition { any, is_negated, .. }: &Condition| {
            let sql = any.iter().map(Comparison::sql).collect::<Vec<_>>().join(" OR ");
            match (is_negated, any.len()) {
                (true, _) => format!("NOT ({sql})"),
                (false, 1) => sql,
                (false, _) => format!("({sql})"),
            }
        };
        self.0.iter().map(sql).collect()
    }

    /// The terms that name no tag.
    pub(crate) fn free_text(&self) -> Vec<&str> {
        let terms = self.0.iter().map(|condition| condition.text.as_str());
        terms.filter(|text| tagged(text.trim_start_matches('-')).is_none()).collect()
    }

    /// The first term that needs a tag which live requests do not have.
    pub(crate) fn unsupported_live_term(&self) -> Option<&str> {
        let request = ObservedRequest::default();
        let is_missing = |one: &Comparison| live_values(&one.column, &request).is_empty();
        self.0.iter().find(|condition| condition.any.iter().any(is_missing)).map(|it| it.text.as_str())
    }

    /// The first term that needs more than a server's name and protocol.
    pub(crate) fn unsupported_service_term(&self) -> Option<&str> {
        let is_known =
            |one: &Comparison| matches!(&*one.column, "auto_service" | "auto_service_1" | "l7_protocol_str");
        self.0.iter().find(|condition| !condition.any.iter().any(is_known)).map(|it| it.text.as_str())
    }

    pub(crate) fn matches(&self, request: &ObservedRequest) -> bool {
        let holds = |one: &Comparison| live_values(&one.column, request).iter().any(|found| one.holds(found));
        self.0.iter().all(|condition| condition.any.iter().any(holds) != condition.is_negated)
    }
}

/// Quotes an SQL string literal.
pub(crate) fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))
}

/// Builds a `tag=value` term.
pub(crate) fn term(tag: &str, value: &str) -> String {
    format!("{tag}=\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""))
}

impl Comparison {
    fn sql(&self) -> String {
        let Self { column, operator, value } = self;
        let like = |before: &str, after: &str| {
            let value = value.replace('\\', "\\\\").replace('%', "\\%").replace('_', "\\_");
            format!("{column} ILIKE {}", quoted(&format!("{before}{value}{after}")))
        };
        match operator {
            Operator::Sign(sign @ ("<" | "<=")) if column == "response_code" => {
                format!("({column} {sign} {} AND {HAS_CODE})", quoted(value))
            }
            Operator::Sign(sign) => format!("{column} {sign} {}", quoted(value)),
            Operator::Is => like("", ""),
            Operator::Starts => like("", "%"),
            Operator::Contains => like("%", "%"),
            Operator::Class(first) => format!("{column} BETWEEN {first} AND {}", first + 99),
        }
    }

    fn holds(&self, found: &str) -> bool {
        let (have, want) = (found.to_lowercase(), self.value.to_lowercase());
        match self.operator {
            Operator::Sign("=") => found == self.value,
            Operator::Sign(sign) => match (found.parse::<i64>(), self.value.parse::<i64>()) {
                (Ok(found), Ok(value)) => accepts(sign, found, value),
                _ => false,
            },
            Operator::Is => have == want,
            Operator::Starts => have.starts_with(&want),
            Operator::Contains => have.contains(&want),
            Operator::Class(first) => {
                found.parse().is_ok_and(|code: u32| (first..first + 100).contains(&code))
            }
        }
    }
}

fn accepts(sign: &str, left: i64, right: i64) -> bool {
    sign.contains(match left.cmp(&right) {
        std::cmp::Ordering::Less => '<',
        std::cmp::Ordering::Equal => '=',
        std::cmp::Ordering::Greater => '>',
    })
}

/// The non-empty parts between separators that are not in double quotes.
fn split(text: &str, is_separator: fn(char) -> bool) -> impl Iterator<Item = &str> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let ends = move |letter: char| {
        if !std::mem::take(&mut is_escaped) {
            is_escaped = is_quoted && letter == '\\';
            is_quoted ^= letter == '"';
        }
        !is_quoted && is_separator(letter)
    };
    text.split(ends).filter(|part| !part.is_empty())
}

fn unquoted(value: &str) -> String {
    let Some(inside) = value.strip_prefix('"') else { return value.to_owned() };
    let mut letters = inside.chars();
    std::iter::from_fn(|| match letters.next()? {
        '"' => None,
        '\\' => letters.next(),
        letter => Some(letter),
    })
    .collect()
}

/// Splits `tag<sign>values`. Attribute tags may contain dots: `k8s.label.app.kubernetes.io/name`.
fn tagged(term: &str) -> Option<(&str, &'static str, &str)> {
    let (tag, rest) = term.split_at(term.find(['!', '=', '~', '<', '>'])?);
    let sign = SIGNS.into_iter().find(|sign| rest.starts_with(sign))?;
    let (name, key) = tag.split_once('.').unwrap_or((tag, "_"));
    let is_word = |text: &str, more: &str| {
        !text.is_empty() && text.chars().all(|letter| letter.is_ascii_alphanumeric() || more.contains(letter))
    };
    let is_tag = name.starts_with(|letter: char| letter.is_ascii_alphabetic())
        && is_word(name, "_")
        && is_word(key, "_./-");
    is_tag.then(|| (tag, sign, &rest[sign.len()..]))
}

/// `None` for a term that has no content, such as a lone minus.
fn condition(text: &str, scope: Scope) -> Result<Option<Condition>, String> {
    if text == "==" || SIGNS.contains(&text) {
        return Err("write tag=value without spaces, or quote it to search for it".to_owned());
    }
    if matches!(text, "OR" | "AND") {
        let hint = "all terms must match; write tag=a,b for alternatives, or quote it to search for it";
        return Err(hint.to_owned());
    }
    let term = text.strip_prefix('-').unwrap_or(text);
    let (tag, sign, list) = tagged(term).unwrap_or(("", "~", term));
    let values: Vec<String> = split(list, |letter| letter == ',').map(unquoted).collect();
    if tag.is_empty() && values.iter().all(String::is_empty) {
        return Ok(None);
    }
    if values.is_empty() {
        return Err("expected a value".to_owned());
    }
    if sign.contains(['<', '>']) && list.contains(',') && !list.starts_with('"') {
        return Err("expected one value; write 1.5 or 1500 without a comma".to_owned());
    }
    // `==`, `=~` and other quotes would become part of the value, which then matches nothing.
    if matches!(sign, "=" | "!=") && list.starts_with(['=', '~', '\'', '‘', '“']) {
        return Err("write tag=value or tag~text, and quote a value with double quotes".to_owned());
    }
    let columns = match (TAGS.iter().find(|(alias, _)| *alias == tag), tag, scope) {
        (Some((_, column)), ..) => vec![*column],
        (None, "", Scope::Requests) => {
            vec!["auto_service", "endpoint", "request_resource", "response_exception"]
        }
        (None, "", Scope::Logs) => vec!["body"],
        (None, ..) => vec![tag],
    };
    let mut any = Vec::new();
    for value in &values {
        for column in &columns {
            any.extend(compare(column, sign.trim_start_matches('!'), value, scope)?);
        }
    }
    Ok(Some(Condition {
        text: text.to_owned(),
        any,
        is_negated: text.starts_with('-') != sign.starts_with('!'),
    }))
}

fn compare(column: &str, sign: &'static str, value: &str, scope: Scope) -> Result<Vec<Comparison>, String> {
    let is_in = |prefixes: &[&str]| prefixes.iter().any(|prefix| column.starts_with(prefix));
    match scope {
        Scope::Requests if is_in(&ONLY_LOGS) => return Err("does not apply to requests".to_owned()),
        Scope::Logs if is_in(&ONLY_REQUESTS) || column.ends_with("_0") => {
            return Err("does not apply to logs".to_owned());
        }
        _ => {}
    }
    let identifier = if column.contains('.') { format!("`{column}`") } else { column.to_owned() };
    let one =
        |operator, value: &str| Comparison { column: identifier.clone(), operator, value: value.to_owned() };
    let one_of =
        |values: Vec<&str>| values.into_iter().map(|value| one(Operator::Sign("="), value)).collect();
    let (plain, name) = (Operator::Sign(sign), value.to_lowercase());
    let class =
        name.strip_suffix("xx").filter(|digit| digit.len() == 1).and_then(|it| it.parse::<u32>().ok());
    let is_number = name.parse::<i64>().is_ok();
    Ok(match (column, sign, class) {
        (_, "~", _) => vec![one(Operator::Contains, value)],
        ("response_duration", ..) => {
            vec![one(plain, &measure(&name, &DURATIONS).ok_or("expected a duration such as 250ms")?)]
        }
        ("response_length", ..) => {
            vec![one(plain, &measure(&name, &SIZES).ok_or("expected a size such as 10kB")?)]
        }
        ("level_str", ..) => one_of(levels(sign, &name)?),
        ("response_code", "=", Some(class)) => vec![one(Operator::Class(class * 100), value)],
        ("response_code", ..) if !is_number => {
            return Err("expected a number, or = and a class such as 5xx".to_owned());
        }
        ("response_status_str", "=", _) if class.is_some() || (is_number && name.len() == 3) => {
            compare("response_code", sign, &name, scope)?
        }
        ("response_status_str", "=", _) => one_of(statuses(&name.replace(['_', '-'], " "))?),
        ("l7_protocol_str", "=", _) => vec![one(Operator::Starts, value)],
        ("request_type", "=", _) => vec![one(Operator::Is, value)],
        // Senders of logs have their own name for the service.
        ("auto_service", "=", _) if scope == Scope::Logs => {
            vec![one(plain, value), Comparison { column: "app_service".to_owned(), ..one(plain, value) }]
        }
        _ => vec![one(plain, value)],
    })
}

/// Converts a number with a unit to the column's unit.
fn measure(value: &str, units: &[(&str, f64)]) -> Option<String> {
    let unit = value.trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == '.');
    let number: f64 = value.strip_suffix(unit)?.parse().ok().filter(|number| *number < 1e12)?;
    let (_, factor) = units.iter().find(|(name, _)| *name == unit)?;
    Some(format!("{:.0}", (number * factor).round()))
}

fn statuses(name: &str) -> Result<Vec<&str>, String> {
    let errors = ResponseStatus::ERRORS.map(ResponseStatus::name);
    match name {
        "ok" => Ok(vec![ResponseStatus::Normal.name()]),
        "error" => Ok(errors.to_vec()),
        _ if ResponseStatus::ALL.iter().any(|status| status.name() == name) => Ok(vec![name]),
        _ => Err(format!("expected one of ok, error, {}, unknown", errors.join(", "))),
    }
}

fn levels(sign: &str, name: &str) -> Result<Vec<&'static str>, String> {
    let name = if name == "warning" { "warn" } else { name };
    let Some(wanted) = LogLevel::ALL.iter().find(|level| level.name() == name) else {
        let names: Vec<_> = LogLevel::ALL.iter().map(|level| level.name()).collect();
        return Err(format!("expected one of {}", names.join(", ")));
    };
    let found = LogLevel::ALL.iter().filter(|level| accepts(sign, **level as i64, *wanted as i64));
    let found: Vec<_> = found.map(|level| level.name()).collect();
    if found.is_empty() { Err("there is no such level".to_owned()) } else { Ok(found) }
}

/// A live request's values for a column: both sides' if it names none, and none if the stream lacks it.
fn live_values(column: &str, request: &ObservedRequest) -> Vec<String> {
    let ip =
        |address: &str| address.rsplit_once(':').map_or("", |it| it.0).trim_matches(['[', ']']).to_owned();
    let port = |address: &str| address.rsplit_once(':').map_or("", |it| it.1).to_owned();
    let names = |shown: &str| Vec::from_iter(plain_names(shown).map(str::to_owned));
    vec![match column {
        "auto_service" => return [names(&request.from), names(&request.to)].concat(),
        "ip" => return vec![ip(&request.client), ip(&request.server)],
        "auto_service_0" => return names(&request.from),
        "auto_service_1" => return names(&request.to),
        "ip_0" => ip(&request.client),
        "ip_1" => ip(&request.server),
        "client_port" => port(&request.client),
        "server_port" => port(&request.server),
        "l7_protocol_str" => request.protocol.clone(),
        "request_type" => request.request_type.clone(),
        "request_domain" => request.request_domain.clone(),
        "endpoint" => request.endpoint.clone(),
        "request_resource" => request.resource.clone(),
        "response_status_str" => request.status.to_string(),
        "response_code" if request.code == 0 && request.status.0 != ResponseStatus::Normal => {
            "none".to_owned()
        }
        "response_code" => request.code.to_string(),
        "response_exception" => request.exception.clone(),
        "response_duration" => request.duration_us.to_string(),
        "trace_id" => request.trace_id.clone(),
        _ => return Vec::new(),
    }]
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize)]
    struct Cases {
        sql: Vec<Case>,
        request: ObservedRequest,
        live: Vec<(String, bool)>,
    }

    #[derive(Deserialize)]
    struct Case {
        scope: String,
        filter: String,
        sql: Option<Vec<String>>,
        problem: Option<String>,
    }

    #[test]
    fn filters_mean_the_same_as_in_the_ui() {
        let cases: Cases =
            serde_json::from_str(include_str!("../../../../ui/src/shared/filter/filter.cases.json")).unwrap();
        for Case { scope, filter, sql, problem } in cases.sql {
            let found = Filter::parse(&filter, if scope == "logs" { Scope::Logs } else { Scope::Requests });
            let expected = sql.ok_or_else(|| format!("{filter}: {}", problem.unwrap()));
            assert_eq!(found.map(|it| it.sql()).map_err(|it| it.to_string()), expected, "{filter}");
        }
        for (filter, expected) in cases.live {
            let parsed = Filter::parse(&filter, Scope::Requests).unwrap();
            assert_eq!(parsed.unsupported_live_term(), None, "{filter}");
            assert_eq!(parsed.matches(&cases.request), expected, "{filter}");
        }
        let parsed = Filter::parse("shop host=web-1", Scope::Requests).unwrap();
        assert_eq!(parsed.unsupported_live_term(), Some("host=web-1"));
    }
}
