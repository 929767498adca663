//! Parses and validates rule files: Prometheus' format, in which `sql` or `check` may replace `expr`.

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::LazyLock};

use metaflow_api::alerts::{Language, Rule};
use metaflow_promql::{Query, Steps};
use metaflow_query::{ColumnKind, Compiled, Request};
use serde::{Deserialize, Serialize};
use serde_saphyr::Spanned;

use crate::{Labels, template};

/// The prefix of the names of the built-in groups.
pub const BUILTIN: &str = "builtin";
/// The column of a SQL rule that is not a label.
pub const VALUE_COLUMN: &str = "value";
/// A group's and a rule's name are part of a setting's key, which has at most 511 bytes.
const NAME_BYTES_MAX: usize = 128;
/// Labels and annotations of a rule, each.
const TEMPLATES_MAX: usize = 32;
const INTERVAL_SECONDS_DEFAULT: u32 = 60;
/// The upper limit of all durations: 30 days.
const SECONDS_MAX: u32 = 30 * 86_400;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Group {
    pub name: String,
    pub rules: Vec<Rule>,
}

#[derive(Debug, Default)]
pub struct RuleFile {
    pub groups: Vec<Group>,
    /// What has no effect, with its position.
    pub warnings: Vec<String>,
}

/// What nodes measure about the cluster, which must be reported even if the store is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    AgentSilent,
    IngestionLag,
    DiskAlmostFull,
    CertificateExpiring,
    RuleFailing,
}

type Text = Spanned<String>;
type Templates = Option<BTreeMap<String, Text>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FileSyntax {
    groups: Vec<GroupSyntax>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GroupSyntax {
    name: Text,
    interval: Option<Text>,
    query_offset: Option<Text>,
    #[serde(default)]
    limit: u32,
    labels: Templates,
    #[serde(default)]
    rules: Vec<RuleSyntax>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RuleSyntax {
    alert: Option<Text>,
    record: Option<Text>,
    expr: Option<Text>,
    sql: Option<Text>,
    check: Option<Text>,
    r#for: Option<Text>,
    keep_firing_for: Option<Text>,
    labels: Templates,
    annotations: Templates,
}

impl Check {
    const NAMES: [(&str, Self); 5] = [
        ("agent_silent", Self::AgentSilent),
        ("ingestion_lag", Self::IngestionLag),
        ("disk_almost_full", Self::DiskAlmostFull),
        ("certificate_expiring", Self::CertificateExpiring),
        ("rule_failing", Self::RuleFailing),
    ];

    pub fn parse(name: &str) -> Result<Self, String> {
        let known = Self::NAMES.into_iter().find(|(known, _)| *known == name);
        let names = Self::NAMES.map(|(name, _)| name).join(", ");
        known.map(|(_, check)| check).ok_or_else(|| format!("unknown check {name:?}; the checks are {names}"))
    }
}

/// The groups that need no setup.
pub fn builtin() -> &'static [Group] {
    static FILE: LazyLock<RuleFile> = LazyLock::new(|| {
        // Any time will do for validation.
        parse_any(include_str!("builtin.yaml"), 1_700_000_000, true).expect("the tests parse this file")
    });
    &FILE.groups
}

/// Parses a user's rule file. An error starts with its position.
pub fn parse(yaml: &str, now: u32) -> Result<RuleFile, String> {
    parse_any(yaml, now, false)
}

fn parse_any(yaml: &str, now: u32, is_builtin: bool) -> Result<RuleFile, String> {
    let syntax: FileSyntax = serde_saphyr::from_str(yaml).map_err(|error| {
        let message = error.without_snippet().to_string();
        let Some(at) = error.location() else { return message };
        let position = format!("line {}, column {}", at.line(), at.column());
        format!("{position}: {}", message.trim_end_matches(&format!(" at {position}")))
    })?;
    let rules = syntax.groups.iter().flat_map(|group| &group.rules);
    let recorded: Vec<&str> = rules.filter_map(|rule| Some(rule.record.as_ref()?.value.as_str())).collect();
    let mut file = RuleFile::default();
    for group in &syntax.groups {
        let name = checked_name(&group.name)?;
        if name.starts_with(BUILTIN) && !is_builtin {
            return Err(at(&group.name, format!("group names that start with {BUILTIN:?} are reserved")));
        }
        if file.groups.iter().any(|other| other.name == name) {
            return Err(at(&group.name, format!("the group {name:?} is defined twice")));
        }
        let mut rules = Vec::new();
        for rule in &group.rules {
            match (&rule.alert, &rule.record) {
                (Some(name), None) => {
                    let query = checked_query(name, rule, &recorded, now)?;
                    rules.push(alerting_rule(name, query, rule, group, &mut file.warnings)?);
                }
                (None, Some(name)) => {
                    file.warnings.push(at(name, format!("skipped the recording rule {}", name.value)));
                }
                (name, _) => {
                    let location = [name, &rule.expr, &rule.sql].into_iter().flatten().next();
                    return Err(at(location.unwrap_or(&group.name), "a rule needs either alert or record"));
                }
            }
        }
        file.groups.push(Group { name, rules });
    }
    Ok(file)
}

fn alerting_rule(
    name: &Text,
    (language, query): (Language, String),
    rule: &RuleSyntax,
    group: &GroupSyntax,
    warnings: &mut Vec<String>,
) -> Result<Rule, String> {
    let mut labels = Labels::new();
    // Labels decide where an alert goes, so they must not be left unexpanded.
    for (label, text) in group.labels.iter().chain(&rule.labels).flatten() {
        template::check(&text.value).map_err(|error| at(text, error))?;
        labels.insert(checked_label(label).map_err(|error| at(text, error))?, text.value.clone());
    }
    let mut annotations = Labels::new();
    for (label, text) in rule.annotations.iter().flatten() {
        if let Err(error) = template::check(&text.value) {
            warnings.push(at(text, format!("{error}; it is shown as written")));
        }
        annotations.insert(checked_label(label).map_err(|error| at(text, error))?, text.value.clone());
    }
    if labels.len().max(annotations.len()) > TEMPLATES_MAX {
        return Err(at(name, format!("a rule can have {TEMPLATES_MAX} labels and as many annotations")));
    }
    Ok(Rule {
        name: checked_name(name)?,
        language,
        query,
        interval_seconds: match seconds(group.interval.as_ref())? {
            0 => INTERVAL_SECONDS_DEFAULT,
            seconds => seconds,
        },
        offset_seconds: seconds(group.query_offset.as_ref())?,
        for_seconds: seconds(rule.r#for.as_ref())?,
        keep_firing_seconds: seconds(rule.keep_firing_for.as_ref())?,
        limit: group.limit,
        labels,
        annotations,
    })
}

/// `recorded` are the names of the file's recording rules.
fn checked_query(
    name: &Text,
    rule: &RuleSyntax,
    recorded: &[&str],
    now: u32,
) -> Result<(Language, String), String> {
    let (language, text, result) = match (&rule.expr, &rule.sql, &rule.check) {
        (Some(text), None, None) => (Language::Promql, text, check_promql(&text.value, recorded, now)),
        (None, Some(text), None) => (Language::Sql, text, check_sql(&text.value, now)),
        (None, None, Some(text)) => (Language::Check, text, Check::parse(&text.value).map(drop)),
        _ => return Err(at(name, format!("rule {}: expected one of expr, sql and check", name.value))),
    };
    result.map_err(|error| at(text, format!("rule {}: {error}", name.value)))?;
    Ok((language, text.value.trim_end().to_owned()))
}

fn check_promql(text: &str, recorded: &[&str], now: u32) -> Result<(), String> {
    let query = Query::parse(text, Steps::instant(i64::from(now) * 1_000)).map_err(|it| it.to_string())?;
    if !query.has_samples() {
        return Err("the expression must return an instant vector or a scalar".to_owned());
    }
    let mut words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && !"_:".contains(letter));
    match words.find(|word| !word.is_empty() && recorded.contains(word)) {
        Some(name) => Err(format!("recording rules are not evaluated; replace {name} with its expression")),
        None => Ok(()),
    }
}

fn check_sql(text: &str, now: u32) -> Result<(), String> {
    let request = Request { database: None, now_seconds: now, timezone: None, is_distributed: false };
    let compiled = metaflow_query::compile(text, &request).map_err(|error| error.to_string())?;
    let Compiled::Select(statement) = compiled else { return Err("expected a SELECT".to_owned()) };
    let (values, labels): (Vec<_>, Vec<_>) = statement.columns.iter().partition(|it| it.name == VALUE_COLUMN);
    if values.len() != 1 {
        return Err(format!("select one number AS {VALUE_COLUMN}; all other columns become labels"));
    }
    for column in labels {
        if column.kind != ColumnKind::Tag {
            return Err(format!(
                "the column {} would be a label that changes with every evaluation; select only tags and \
                 {VALUE_COLUMN}",
                column.name
            ));
        }
        checked_label(&column.name).map_err(|error| format!("{error}; rename the column with AS"))?;
    }
    Ok(())
}

fn checked_name(name: &Text) -> Result<String, String> {
    if (1..=NAME_BYTES_MAX).contains(&name.value.len()) && !name.value.contains(char::is_control) {
        return Ok(name.value.clone());
    }
    Err(at(name, format!("a name must have 1 to {NAME_BYTES_MAX} bytes and no control characters")))
}

fn checked_label(name: &str) -> Result<String, String> {
    let is_word = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let starts_well = name.starts_with(|letter: char| !letter.is_ascii_digit());
    if is_word && starts_well && name != metaflow_query::language::NAME {
        return Ok(name.to_owned());
    }
    Err(format!("{name:?} is not a valid label name"))
}

/// Parses a duration, rounded up. A missing one is 0.
fn seconds(text: Option<&Text>) -> Result<u32, String> {
    let Some(text) = text.filter(|text| text.value != "0") else { return Ok(0) };
    let seconds =
        metaflow_query::language::duration::seconds(&text.value).filter(|it| *it <= f64::from(SECONDS_MAX));
    let invalid = || at(text, format!("{:?} is not a duration such as 90s or 1h30m, up to 30d", text.value));
    seconds.map(|seconds| seconds.ceil() as u32).ok_or_else(invalid)
}

fn at(text: &Text, message: impl std::fmt::Display) -> String {
    format!("line {}, column {}: {message}", text.referenced.line(), text.referenced.column())
}
