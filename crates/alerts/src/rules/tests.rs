//! Tests of rule files.

use super::*;

const NOW: u32 = 1_700_000_000;

/// Checks the error for a rule that starts on line 4.
#[track_caller]
fn check_error(rule: &str, expected: &str) {
    let yaml = format!("groups:\n- name: g\n  rules:\n  - {}\n", rule.replace('\n', "\n    "));
    let error = parse(&yaml, "", NOW).unwrap_err();
    assert!(error.starts_with(expected), "{error}");
}

#[test]
fn prometheus_rule_files_are_accepted() {
    let yaml = r#"
groups:
  - name: node
    interval: 30s
    query_offset: 1m
    limit: 10
    labels: {team: infra, severity: info}
    rules:
      - record: job:up:sum
        expr: sum by (job) (up)
      - alert: InstanceDown
        expr: |
          up == 0
        for: 1h30m
        keep_firing_for: 0
        labels:
          severity: 1
        annotations:
          summary: "{{ $labels.instance }} is down"
          description: '{{ with query "up" }}{{ . | first }}{{ end }}'
      - alert: Watchdog
        expr: 1
        labels:
"#;
    let RuleFile { groups, warnings, .. } = parse(yaml, "", NOW).unwrap();
    let [sum, down, watchdog] = &groups[0].rules[..] else { panic!("{groups:?}") };
    assert_eq!((down.query.as_str(), watchdog.query.as_str()), ("up == 0", "1"));
    assert_eq!(
        (down.interval_seconds, down.offset_seconds, down.for_seconds, down.limit),
        (30, 60, 5400, 10)
    );
    assert_eq!((down.labels["team"].as_str(), down.labels["severity"].as_str()), ("infra", "1"));
    assert_eq!((sum.kind, sum.labels["team"].as_str(), warnings.len()), (RuleKind::Recording, "infra", 0));
}

#[test]
fn errors_have_their_position() {
    check_error("alert: A\nexpr: up ==", "line 5, column 11: rule A: 1:6: parse error: ");
    check_error("alert: A\nexpr: up[5m]", "line 5, column 11: rule A: the expression must return");
    check_error("alert: A\nexpr: up\nfor: soon", "line 6, column 10: \"soon\" is not a duration");
    check_error("alert: A\nexpr: up\nfor: 1y", "line 6, column 10: \"1y\" is not a duration");
    check_error("alert: A\nexpr: up\nfore: 1m", "line 6, column 5: unknown field `fore`");
    check_error(
        "alert: A\nexpr: up\nlabels: {__name__: c}",
        "line 6, column 24: \"__name__\" is not a valid label",
    );
    check_error("alert: A\nexpr: up\nlabels: {a: '{{ if }}'}", "line 6, column 17: invalid template");
    check_error("alert: A", "line 4, column 12: rule A: expected one of expr,");
    check_error("record: a\nexpr: up\nfor: 1m", "line 4, column 13: only an alert can have for");
    check_error("expr: up", "line 4, column 11: a rule needs either alert or record");
    check_error("alert: A\ncheck: x", "line 5, column 12: rule A: unknown check \"x\"");
    check_error("alert: \"a\\tb\"\nexpr: up", "line 4, column 12: a name must have");
}

#[test]
fn sql_and_recording_rules_wait_for_late_rows_by_default() {
    let sql = "alert: A, sql: SELECT Sum(request) AS value FROM application";
    for (rule, expected) in [("alert: A, expr: up", 0), ("record: a, expr: up", 20), (sql, 20)] {
        let file = parse(&format!("groups: [{{ name: g, rules: [{{ {rule} }}] }}]"), "", NOW).unwrap();
        assert_eq!(file.groups[0].rules[0].offset_seconds, expected, "{rule}");
    }
}

#[test]
fn sql_rules_need_a_value_and_stable_labels() {
    let check = |sql, expected| {
        check_error(&format!("alert: A\nsql: {sql}"), &format!("line 5, column 10: rule A: {expected}"));
    };
    check("SHOW TABLES", "expected a SELECT");
    check("SELECT Sum(error) FROM application", "select one number AS value");
    check("SELECT Sum(error) AS value, Sum(request) AS n FROM application", "the column n would be a label");
    check("SELECT host.os, Sum(error) AS value FROM application GROUP BY 1", "\"host.os\" is not a valid");
    check("SELECT Sum(nothing) AS value FROM application", "application has no tag or metric nothing");
}

#[test]
fn the_language_of_expr_is_recognized() {
    for (query, language, warnings) in [
        (r#"expr: 'rate({job="a"} |= "error" [5m])'"#, Language::Logql, 0),
        (r#"expr: 'rate({job="a"}[5m])'"#, Language::Logql, 1),
        (r#"promql: 'rate({job="a"}[5m])'"#, Language::Promql, 0),
        (r#"expr: 'rate({__name__="a"}[5m])'"#, Language::Promql, 0),
        (r#"expr: 'rate({"a.b"}[5m])'"#, Language::Promql, 0),
        (r#"expr: 'up{a=~"b{2}|c"}'"#, Language::Promql, 0),
        ("expr: vector(1)", Language::Promql, 0),
    ] {
        let file = parse(&format!("groups: [{{name: g, rules: [{{alert: A, {query}}}]}}]"), "", NOW).unwrap();
        assert_eq!((file.groups[0].rules[0].language, file.warnings.len()), (language, warnings), "{query}");
    }
}

#[test]
fn each_kubernetes_object_is_a_file() {
    let yaml = "
{kind: PrometheusRule, metadata: {name: a, namespace: n}, spec: {groups: [{name: g}]}}
---
---
{kind: Service, metadata: {name: s}, spec: {ports: []}}
---
{kind: List, items: [{kind: PrometheusRule, metadata: {name: b}, spec: {groups: [{name: g}]}}]}
---
groups: [{name: g, rules: [{alert: A, expr: up, annotations: {runbook-url: null}}]}]";
    let files = Vec::from_iter(parse(yaml, "own", NOW).unwrap().groups.into_iter().map(|group| group.file));
    assert_eq!(files, ["n/a", "default/b", "own"]);
    assert!(parse("group: []", "", NOW).unwrap_err().contains("lacks the field groups"));
    assert!(parse("version: prometheus/v1\nslos: []", "", NOW).unwrap_err().contains("sloth generate"));
}

#[test]
fn rules_can_share_an_anchor_and_a_file_can_be_empty() {
    let mut yaml =
        "groups:\n- name: g\n  rules:\n  - {alert: A, expr: up, labels: &team {team: shop}}\n".to_owned();
    yaml.extend((0..200).map(|number| format!("  - {{alert: A{number}, expr: up, labels: *team}}\n")));
    assert_eq!(parse(&yaml, "", NOW).unwrap().groups[0].rules.len(), 201);
    for yaml in ["", "{}\n", "null\n", "# none yet\n"] {
        let file = parse(yaml, "own", NOW).unwrap();
        assert!(file.groups.is_empty() && file.names.is_empty() && file.warnings.len() == 1, "{yaml:?}");
    }
}

#[test]
fn group_names_are_unique() {
    assert!(parse("groups: [{name: g}, {name: g}]", "", NOW).unwrap_err().contains("defined twice"));
    assert!(parse("groups: [{name: builtin}]", "", NOW).unwrap_err().contains("reserved"));
}

#[test]
fn builtin_rules_are_valid() {
    let file = parse_any(include_str!("../builtin.yaml"), "", NOW, true).unwrap();
    assert_eq!(file.warnings, [""; 0]);
    assert_eq!(builtin().iter().map(|group| group.rules.len()).sum::<usize>(), 13);
}
