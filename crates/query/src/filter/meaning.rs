//! Resolves a term's aliases, units and names of values, and says what is wrong with an invalid one.

use metaflow_schema::{
    catalog,
    enums::{L7Protocol, LogLevel, ResponseStatus},
};

use super::{
    Comparison, Operator, Scope, Term,
    condition::PATTERN_TAG,
    syntax::{MISTYPED_STARTS, SIGNS, Written},
};
use crate::{error::nearest, sql::deepflow::is_column};

/// Short names of frequently used tags.
pub const ALIASES: [(&str, &str); 21] = [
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
/// The values of `status`.
pub const STATUSES: [&str; 6] = ["ok", "error", "client error", "server error", "timeout", "unknown"];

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

/// The tables that filters are applied to.
const TABLES: [&str; 5] = ["requests", "application_map", "spans", "logs", "in_process"];
/// Prefixes of the tags that only some scopes have.
const ONLY_LOGS: [&str; 4] = ["level", "body", "severity", "label."];
const ONLY_SPANS: [&str; 7] =
    ["span_name", "span_kind", "status_code", "status_message", "scope", "peer_", "resource."];
const NOT_LOGS: [&str; 7] =
    ["request_", "response_", "l7_", "endpoint", "server_port", "client_port", "user_agent"];
const LIVE_TAGS: [&str; 18] = [
    "auto_service",
    "auto_service_0",
    "auto_service_1",
    "ip",
    "ip_0",
    "ip_1",
    "client_port",
    "server_port",
    "l7_protocol_str",
    "request_type",
    "request_domain",
    "endpoint",
    "request_resource",
    "response_status_str",
    "response_code",
    "response_exception",
    "response_duration",
    "trace_id",
];

/// The tag with this name or alias.
pub fn tag_named(name: &str) -> &str {
    ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, tag)| tag)
}

pub(super) fn resolve(written: &Written<'_>, scope: Scope) -> Result<Term, String> {
    let values = written.values();
    check_syntax(written, &values)?;
    let operator = match written.sign.trim_start_matches('!') {
        "=" => Operator::Equal,
        "<" => Operator::Less,
        "<=" => Operator::LessEqual,
        ">" => Operator::Greater,
        ">=" => Operator::GreaterEqual,
        _ => Operator::Contains,
    };
    let mut term = Term {
        text: written.text.to_owned(),
        is_free_text: written.tag.is_empty(),
        is_negated: written.has_minus() != written.sign.starts_with('!'),
        any: vec![],
    };
    let tag = tag_named(written.tag);
    if !term.is_free_text {
        check_scope(tag, scope)?;
        check_name(tag)?;
    }
    // Otherwise nothing would select HTTP without HTTP2.
    let is_exact = tag == "l7_protocol_str" && operator == Operator::Equal && written.list.starts_with('"');
    for value in &values {
        if term.is_free_text {
            searched_tags(value, scope).iter().for_each(|tag| term.add(tag, operator, value));
        } else if is_exact && L7Protocol::ALL.iter().any(|protocol| protocol.name() == value.as_str()) {
            term.add(tag, Operator::Is, value);
        } else {
            term.compare(tag, operator, value)?;
            // Senders of logs have their own name for the service.
            if (written.tag, operator, scope) == ("service", Operator::Equal, Scope::Logs) {
                term.add("app_service", operator, value);
            }
        }
    }
    Ok(term)
}

/// A name that no table has is a typo, or text such as `user=alice` from a log line.
fn check_name(tag: &str) -> Result<(), String> {
    let tables = || TABLES.into_iter().filter_map(catalog::family);
    if tag == PATTERN_TAG || tables().any(|table| is_column(table, tag)) {
        return Ok(());
    }
    let mut names = Vec::from_iter(ALIASES.map(|(alias, _)| alias));
    names.extend(tables().flat_map(|table| &table.tags).map(|known| known.name.as_str()));
    let similar = nearest(tag, names.into_iter(), "");
    let similar = if similar.is_empty() { similar } else { format!(" ({similar})") };
    Err(format!("there is no such tag{similar}; quote it to search for it"))
}

fn check_syntax(
    Written { text, sign, list, .. }: &Written<'_>,
    values: &[String],
) -> Result<(), &'static str> {
    if *text == "==" || SIGNS.contains(text) {
        return Err("write tag=value without spaces, or quote it to search for it");
    }
    if matches!(*text, "OR" | "AND") {
        return Err("all terms must match; write tag=a,b for alternatives, or quote it to search for it");
    }
    if values.is_empty() {
        return Err("expected a value");
    }
    if sign.contains(['<', '>']) && list.contains(',') && !list.starts_with('"') {
        return Err("expected one value; write 1.5 or 1500 without a comma");
    }
    // It would become part of the value, which then matches nothing.
    if matches!(*sign, "=" | "!=") && list.starts_with(MISTYPED_STARTS) {
        return Err("write tag=value or tag~text, and quote a value with double quotes");
    }
    Ok(())
}

fn check_scope(tag: &str, scope: Scope) -> Result<(), &'static str> {
    let is_in = |prefixes: &[&str]| prefixes.iter().any(|prefix| tag.starts_with(prefix));
    match scope {
        Scope::Logs if is_in(&NOT_LOGS) || is_in(&ONLY_SPANS) || tag.ends_with("_0") => {
            Err("does not apply to logs")
        }
        Scope::Spans if is_in(&ONLY_LOGS) => Err("does not apply to spans"),
        Scope::Services | Scope::Requests if is_in(&ONLY_LOGS) || is_in(&ONLY_SPANS) => {
            Err("does not apply to requests")
        }
        Scope::Live if !LIVE_TAGS.contains(&tag) => Err("live requests lack this tag"),
        _ => Ok(()),
    }
}

fn searched_tags(text: &str, scope: Scope) -> &'static [&'static str] {
    match scope {
        // A service's figures should not be those of its few endpoints that mention another service.
        Scope::Services if text.starts_with('/') => &["endpoint"],
        Scope::Services => &["auto_service"],
        Scope::Requests | Scope::Live => {
            &["auto_service", "endpoint", "request_resource", "response_exception"]
        }
        Scope::Spans => &["auto_service", "span_name", "request_resource", "response_exception"],
        Scope::Logs => &["body"],
    }
}

impl Term {
    /// Values of one tag share a comparison, because ClickHouse then looks up their names together.
    fn add(&mut self, tag: &str, operator: Operator, value: &str) {
        match self.any.iter_mut().find(|known| known.tag == tag && known.operator == operator) {
            Some(known) => known.values.push(value.to_owned()),
            None => {
                self.any.push(Comparison { tag: tag.to_owned(), operator, values: vec![value.to_owned()] })
            }
        }
    }

    fn compare(&mut self, tag: &str, operator: Operator, value: &str) -> Result<(), String> {
        let name = value.to_lowercase();
        let class = name.strip_suffix("xx").filter(|digit| digit.len() == 1 && digit.parse::<u8>().is_ok());
        let is_number = name.parse::<i64>().is_ok();
        match (tag, operator, class) {
            (_, Operator::Contains, _) => self.add(tag, operator, value),
            ("response_duration", ..) => {
                self.add(
                    tag,
                    operator,
                    &measure(&name, &DURATIONS).ok_or("expected a duration such as 250ms")?,
                );
            }
            ("response_length", ..) => {
                self.add(tag, operator, &measure(&name, &SIZES).ok_or("expected a size such as 10kB")?);
            }
            ("level_str", ..) => {
                levels(operator, &name)?.into_iter().for_each(|level| self.add(tag, Operator::Equal, level));
            }
            ("response_code", Operator::Equal, Some(digit)) => {
                self.add(tag, Operator::Class, &format!("{digit}00"));
            }
            ("response_code", ..) if !is_number => {
                return Err("expected a number, or = and a class such as 5xx".to_owned());
            }
            ("response_status_str", Operator::Equal, _)
                if class.is_some() || is_number && name.len() == 3 =>
            {
                self.compare("response_code", operator, &name)?;
            }
            ("response_status_str", Operator::Equal, _) => {
                let statuses = statuses(&name.replace(['_', '-'], " "))?;
                statuses.into_iter().for_each(|status| self.add(tag, operator, status.name()));
            }
            ("l7_protocol_str", Operator::Equal, _) => self.add(tag, Operator::StartsWith, value),
            ("request_type", Operator::Equal, _) => self.add(tag, Operator::Is, value),
            _ => self.add(tag, operator, value),
        }
        Ok(())
    }
}

/// Converts a number with a unit to the tag's unit.
fn measure(value: &str, units: &[(&str, f64)]) -> Option<String> {
    let unit = value.trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == '.');
    let number: f64 = value.strip_suffix(unit)?.parse().ok().filter(|number| *number < 1e12)?;
    let (_, factor) = units.iter().find(|(name, _)| *name == unit)?;
    Some(format!("{:.0}", (number * factor).round()))
}

fn statuses(name: &str) -> Result<Vec<ResponseStatus>, String> {
    match (name, ResponseStatus::ALL.iter().find(|status| status.name() == name)) {
        ("ok", _) => Ok(vec![ResponseStatus::Normal]),
        ("error", _) => Ok(ResponseStatus::ERRORS.to_vec()),
        (_, Some(status)) => Ok(vec![*status]),
        (_, None) => Err(format!("expected one of {}", STATUSES.join(", "))),
    }
}

fn levels(operator: Operator, name: &str) -> Result<Vec<&'static str>, String> {
    let name = if name == "warning" { "warn" } else { name };
    let Some(wanted) = LogLevel::ALL.iter().find(|level| level.name() == name) else {
        let names = Vec::from_iter(LogLevel::ALL.iter().map(|level| level.name()));
        return Err(format!("expected one of {}", names.join(", ")));
    };
    let found = LogLevel::ALL.iter().filter(|level| operator.allows((**level as u8).cmp(&(*wanted as u8))));
    let found = Vec::from_iter(found.map(|level| level.name()));
    if found.is_empty() { Err("there is no such level".to_owned()) } else { Ok(found) }
}
