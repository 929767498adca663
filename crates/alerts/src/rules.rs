//! Parses and validates rule files: Prometheus' and Loki's format, in which a rule may also have `sql` or
//! `check`, and Kubernetes' `PrometheusRule` objects.

mod syntax;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, sync::LazyLock};

use metaflow_api::alerts::{Language, Rule, RuleKind};
use metaflow_promql::{Query, Steps};
use metaflow_query::{ColumnKind, Compiled, Request, language::NAME};
use serde::{Deserialize, Serialize};

use crate::{Labels, SETTING_BYTES_MAX, template, to_json};
use syntax::{Document, GroupSyntax, RuleSyntax, Templates, Text};

/// The prefix of the names of the built-in groups.
pub const BUILTIN: &str = "builtin";
/// The column of a SQL rule that is not a label.
pub const VALUE_COLUMN: &str = "value";
/// The names of a file, a group and an alert are part of a setting's key, which has at most 511 bytes.
pub const NAME_BYTES_MAX: usize = 150;
const METRIC_BYTES_MAX: usize = 256;
/// Labels and annotations of a rule, each.
const TEMPLATES_MAX: usize = 64;
/// Rows take some seconds to reach the store. A recorded value is never corrected, and SQL would take those
/// seconds for a lull.
pub const OFFSET_SECONDS_DEFAULT: u32 = 20;
const INTERVAL_SECONDS_DEFAULT: u32 = 60;
/// The upper limit of all durations: 30 days.
const SECONDS_MAX: u32 = 30 * 86_400;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Group {
    pub file: String,
    pub name: String,
    pub rules: Vec<Rule>,
}

#[derive(Debug, Default)]
pub struct RuleFile {
    pub groups: Vec<Group>,
    /// The file's own name, or those of its objects.
    pub names: BTreeSet<String>,
    /// What may not have the intended effect, with its position.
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
    StoreDown,
    StoreDegraded,
    StoreReplaced,
    StoreDiskAlmostFull,
    ShardDown,
    NodeDown,
    Incident,
    ErrorBudgetBurn,
}

impl Check {
    const NAMES: [(&str, Self); 13] = [
        ("agent_silent", Self::AgentSilent),
        ("ingestion_lag", Self::IngestionLag),
        ("disk_almost_full", Self::DiskAlmostFull),
        ("certificate_expiring", Self::CertificateExpiring),
        ("rule_failing", Self::RuleFailing),
        ("store_down", Self::StoreDown),
        ("store_degraded", Self::StoreDegraded),
        ("store_replaced", Self::StoreReplaced),
        ("store_disk_almost_full", Self::StoreDiskAlmostFull),
        ("shard_down", Self::ShardDown),
        ("node_down", Self::NodeDown),
        ("incident", Self::Incident),
        ("error_budget_burn", Self::ErrorBudgetBurn),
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
        parse_any(include_str!("builtin.yaml"), "", 1_700_000_000, true).expect("the tests parse this file")
    });
    &FILE.groups
}

/// Parses a user's rule file. An error starts with its position.
pub fn parse(yaml: &str, name: &str, now: u32) -> Result<RuleFile, String> {
    parse_any(yaml, name, now, false)
}

fn parse_any(yaml: &str, name: &str, now: u32, is_builtin: bool) -> Result<RuleFile, String> {
    let (mut file, mut seen) = (RuleFile::default(), BTreeSet::new());
    let documents = syntax::documents(yaml)?;
    // Unlike `groups: []`, this removes nothing, since it may be the output of a command that has failed.
    if documents.is_empty() {
        file.warnings.push("the file is empty, so nothing has changed".to_owned());
    }
    for Document { object, groups } in documents {
        let file_name = object.unwrap_or_else(|| name.to_owned());
        if !file_name.is_empty() {
            check_name(&file_name, NAME_BYTES_MAX).map_err(|error| format!("file {file_name:?}: {error}"))?;
        }
        for group in &groups {
            let name = group.name.value.clone();
            check_name(&name, NAME_BYTES_MAX).map_err(|error| at(&group.name, error))?;
            if name.starts_with(BUILTIN) && !is_builtin {
                return Err(at(&group.name, format!("group names that start with {BUILTIN:?} are reserved")));
            }
            if !seen.insert((file_name.clone(), name.clone())) {
                return Err(at(&group.name, format!("the group {name:?} is defined twice")));
            }
            let shared = shared_settings(group)?;
            let rules =
                group.rules.iter().flatten().map(|it| rule(it, group, &shared, now, &mut file.warnings));
            file.groups.push(Group {
                file: file_name.clone(),
                name,
                rules: rules.collect::<Result<_, _>>()?,
            });
        }
        file.names.insert(file_name);
    }
    Ok(file)
}

/// What all rules of a group have in common.
fn shared_settings(group: &GroupSyntax) -> Result<Rule, String> {
    let needs_offset = group.rules.iter().flatten().any(|rule| rule.record.is_some() || rule.sql.is_some());
    Ok(Rule {
        interval_seconds: match seconds(group.interval.as_ref())? {
            0 => INTERVAL_SECONDS_DEFAULT,
            seconds => seconds,
        },
        offset_seconds: match &group.query_offset {
            None if needs_offset => OFFSET_SECONDS_DEFAULT,
            offset => seconds(offset.as_ref())?,
        },
        limit: group.limit,
        ..Rule::default()
    })
}

fn rule(
    syntax: &RuleSyntax,
    group: &GroupSyntax,
    shared: &Rule,
    now: u32,
    warnings: &mut Vec<String>,
) -> Result<Rule, String> {
    let (kind, name, bytes_max) = match (&syntax.alert, &syntax.record) {
        (Some(name), None) => (RuleKind::Alerting, name, NAME_BYTES_MAX),
        (None, Some(name)) => (RuleKind::Recording, name, METRIC_BYTES_MAX),
        (name, _) => {
            let location = [name, &syntax.expr, &syntax.sql].into_iter().flatten().next();
            return Err(at(location.unwrap_or(&group.name), "a rule needs either alert or record"));
        }
    };
    check_name(&name.value, bytes_max).map_err(|error| at(name, error))?;
    let (language, query) = checked_query(name, syntax, now, warnings)?;
    let rule = Rule {
        name: name.value.clone(),
        kind,
        language,
        query,
        for_seconds: seconds(syntax.r#for.as_ref())?,
        keep_firing_seconds: seconds(syntax.keep_firing_for.as_ref())?,
        labels: checked_texts(&[&group.labels, &syntax.labels], kind, warnings)?,
        annotations: checked_texts(&[&syntax.annotations], kind, warnings)?,
        ..*shared
    };
    let is_for_alerts = rule.for_seconds + rule.keep_firing_seconds > 0 || !rule.annotations.is_empty();
    let problem = match kind {
        RuleKind::Recording if is_for_alerts => {
            "only an alert can have for, keep_firing_for or annotations".to_owned()
        }
        RuleKind::Recording if rule.name.contains(['{', '}']) => {
            "record takes a metric name; add labels with labels".to_owned()
        }
        _ if rule.labels.len().max(rule.annotations.len()) > TEMPLATES_MAX => {
            format!("a rule can have {TEMPLATES_MAX} labels and as many annotations")
        }
        _ if to_json(&rule).len() > SETTING_BYTES_MAX => {
            format!("a rule can have {} KiB", SETTING_BYTES_MAX >> 10)
        }
        _ => return Ok(rule),
    };
    Err(at(name, problem))
}

/// Labels or annotations, of which later ones win. A recording rule's are not templates.
fn checked_texts(all: &[&Templates], kind: RuleKind, warnings: &mut Vec<String>) -> Result<Labels, String> {
    let mut texts = Labels::new();
    for (name, text) in all.iter().copied().flatten().flatten() {
        let value = text.value.clone().unwrap_or_default();
        if name == NAME || check_name(name, NAME_BYTES_MAX).is_err() {
            return Err(at(text, format!("{name:?} is not a valid label name")));
        }
        if kind == RuleKind::Alerting {
            template::parse(&value).map_err(|error| at(text, error))?;
            if value.contains("$externalLabels") || value.contains(".ExternalLabels") {
                warnings.push(at(text, "external labels are empty; those of a sender are in $labels"));
            }
        }
        texts.insert(name.clone(), value);
    }
    Ok(texts)
}

fn checked_query(
    name: &Text,
    rule: &RuleSyntax,
    now: u32,
    warnings: &mut Vec<String>,
) -> Result<(Language, String), String> {
    let about = |text: &Text, message: &str| at(text, format!("rule {}: {message}", name.value));
    let (language, text) = match [&rule.expr, &rule.promql, &rule.logql, &rule.sql, &rule.check] {
        [Some(text), None, None, None, None] if is_logql(&text.value, now) => {
            if check_promql(&text.value, now).is_ok() {
                warnings.push(about(text, "taken as LogQL; write logql or promql instead of expr to choose"));
            }
            (Language::Logql, text)
        }
        [Some(text), None, None, None, None] | [None, Some(text), None, None, None] => {
            (Language::Promql, text)
        }
        [None, None, Some(text), None, None] => (Language::Logql, text),
        [None, None, None, Some(text), None] => (Language::Sql, text),
        [None, None, None, None, Some(text)] => (Language::Check, text),
        _ => return Err(about(name, "expected one of expr, promql, logql, sql and check")),
    };
    let result = match language {
        Language::Promql => check_promql(&text.value, now),
        Language::Logql => metaflow_logql::rules::check(&text.value).map(drop).map_err(|it| it.to_string()),
        Language::Sql => check_sql(&text.value, now),
        Language::Check => Check::parse(&text.value).map(drop),
    };
    result.map(|()| (language, text.value.trim_end().to_owned())).map_err(|error| about(text, &error))
}

/// Prometheus' and Loki's files look the same, but a query for metrics names one.
fn is_logql(text: &str, now: u32) -> bool {
    let has_pipeline = || text.split('}').skip(1).any(|rest| rest.trim_start().starts_with('|'));
    match metaflow_logql::rules::check(text) {
        Ok(reads_logs) => reads_logs && (!text.contains(NAME) || check_promql(text, now).is_err()),
        // This only decides whose error is shown.
        Err(_) => has_pipeline() && check_promql(text, now).is_err(),
    }
}

fn check_promql(text: &str, now: u32) -> Result<(), String> {
    let query = Query::parse(text, Steps::instant(i64::from(now) * 1_000)).map_err(|it| it.to_string())?;
    if !query.has_samples() {
        return Err("the expression must return an instant vector or a scalar".to_owned());
    }
    Ok(())
}

/// Whether a rule can have this query.
pub fn check_sql(text: &str, now: u32) -> Result<(), String> {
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
        check_column(&column.name)?;
    }
    Ok(())
}

fn check_name(name: &str, bytes_max: usize) -> Result<(), String> {
    if (1..=bytes_max).contains(&name.len()) && !name.contains(char::is_control) {
        return Ok(());
    }
    Err(format!("a name must have 1 to {bytes_max} bytes and no control characters"))
}

fn check_column(name: &str) -> Result<(), String> {
    let is_word = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let starts_well = name.starts_with(|letter: char| !letter.is_ascii_digit());
    if is_word && starts_well && name != NAME {
        return Ok(());
    }
    Err(format!("{name:?} is not a valid label name; rename the column with AS"))
}

/// Parses a duration, rounded up. A missing one is 0.
fn seconds(text: Option<&Text>) -> Result<u32, String> {
    let Some(text) = text.filter(|text| text.value != "0") else { return Ok(0) };
    let seconds =
        metaflow_query::language::duration::seconds(&text.value).filter(|it| *it <= f64::from(SECONDS_MAX));
    let invalid = || at(text, format!("{:?} is not a duration such as 90s or 1h30m, up to 30d", text.value));
    seconds.map(|seconds| seconds.ceil() as u32).ok_or_else(invalid)
}

fn at<T>(text: &serde_saphyr::Spanned<T>, message: impl std::fmt::Display) -> String {
    format!("line {}, column {}: {message}", text.referenced.line(), text.referenced.column())
}
