//! Tests of operators' changes.

use super::*;

const NOW: u32 = 1_700_000_000;

fn apply(settings: &mut Settings, change: &Change, now: u32) -> Result<String, String> {
    let Plan { writes, summary, .. } = plan(settings, change, now, 7)?;
    for (key, body) in writes {
        match body {
            Some(body) => settings.insert(key, body),
            None => settings.remove(&key),
        };
    }
    Ok(summary.join("; "))
}

fn group(file: &str, name: &str, rules: usize, dry_run: bool) -> Change {
    let rules = vec!["{alert: A, expr: up}"; rules].join(", ");
    Change::ApplyRules {
        yaml: format!("groups: [{{name: {name}, rules: [{rules}]}}]"),
        file: file.into(),
        dry_run,
    }
}

fn silence(matchers: &str, seconds: u32) -> Change {
    Change::AddSilence { matchers: matchers.to_owned(), seconds, comment: String::new() }
}

#[test]
fn a_file_replaces_only_its_own_groups() {
    let mut settings = Settings::new();
    for (change, expected) in [
        (group("", "a", 1, false), "group a with 1 rule: created"),
        (group("", "b", 1, false), "group b with 1 rule: created"),
        (group("", "b", 1, false), "group b with 1 rule: unchanged"),
        (group("", "b", 2, false), "group b with 2 rules: replaced"),
        (group("", "b", 0, true), "group b with 0 rules: removed (dry run)"),
        (group("f", "a", 1, false), "group a with 1 rule: created"),
        (group("f", "b", 5_000, false), "group b with 5000 rules: created; group a with 0 rules: removed"),
    ] {
        assert_eq!(apply(&mut settings, &change, NOW).unwrap(), expected);
    }
    let count = |settings: &Settings| Config::new(settings).rules.iter().filter(|it| it.group == "b").count();
    assert_eq!(count(&settings), 5_002);
    assert!(settings.values().all(|body| body.len() <= 256 << 10));
    assert!(apply(&mut settings, &group("g", "b", 5_000, false), NOW).unwrap_err().contains("10003 rules"));
    let remove = |file: Option<&str>| Change::RemoveGroup { name: "b".into(), file: file.map(str::to_owned) };
    assert!(apply(&mut settings, &remove(None), NOW).unwrap_err().ends_with(r#": "", "f""#));
    apply(&mut settings, &remove(Some("f")), NOW).unwrap();
    assert_eq!(count(&settings), 2);
}

#[test]
fn a_rule_keeps_its_id_when_one_of_the_same_name_is_removed_or_moved() {
    let ids = |severities: &[&str]| {
        let rules = severities.iter().map(|it| format!("{{alert: A, expr: up, labels: {{severity: {it}}}}}"));
        let yaml = format!("groups: [{{name: g, rules: [{}]}}]", Vec::from_iter(rules).join(", "));
        let mut settings = Settings::new();
        apply(&mut settings, &Change::ApplyRules { yaml, file: String::new(), dry_run: false }, NOW).unwrap();
        let rules = Config::new(&settings).rules.into_iter().filter(|it| it.group == "g");
        BTreeMap::from_iter(rules.map(|it| (it.rule.labels["severity"].clone(), it.id)))
    };
    let both = ids(&["warning", "critical"]);
    assert_eq!(ids(&["critical", "warning"]), both);
    assert_eq!(ids(&["critical"])["critical"], both["critical"]);
}

#[test]
fn builtin_rules_can_be_disabled() {
    let mut settings = Settings::new();
    for enabled in [false, true] {
        apply(&mut settings, &Change::EnableBuiltin { name: "Incident".into(), enabled }, NOW).unwrap();
        let disabled = Config::new(&settings).rules.iter().filter(|rule| !rule.is_enabled).count();
        assert_eq!(disabled, usize::from(!enabled));
    }
}

#[test]
fn silences_match_until_they_end_and_are_then_deleted() {
    let mut settings = Settings::new();
    apply(&mut settings, &silence("service=~'ca.*', severity!='critical'", 60), NOW).unwrap();
    apply(&mut settings, &silence("{service=\"db\"}", 60), NOW).unwrap();
    let config = Config::new(&settings);
    let check = |service: &str, now| config.silence_of(&[("service".into(), service.into())].into(), now);
    assert_eq!([check("cart", NOW + 59), check("db", NOW)], [Some(7), Some(8)]);
    assert_eq!([check("cart", NOW + 60), check("scart", NOW)], [None, None]);
    apply(&mut settings, &silence("a='b'", 60), NOW + 60).unwrap();
    assert_eq!(settings.keys().collect::<Vec<_>>(), ["alerts/silence/7"]);
}

#[test]
fn invalid_changes_are_rejected() {
    let receiver = |name: &str| Change::SetReceiver(Receiver { name: name.into(), ..Receiver::default() });
    let mut settings = Settings::new();
    for number in 0..SILENCES_MAX {
        apply(&mut settings, &silence("a='b'", 60), NOW).unwrap();
        apply(&mut settings, &receiver(&format!("r{}", number % RECEIVERS_MAX)), NOW).unwrap();
    }
    for (change, expected) in [
        (silence("a='b'", 60), "the limit of 200 silences"),
        (silence("", 60), "a silence needs matchers"),
        (silence(&"a=~'(?:a{999}){5}',".repeat(9), 60), "expected matchers such as"),
        (silence("a=b", 60), "expected matchers such as"),
        (silence("a='b'", 0), "a silence must last"),
        (receiver("other"), "the limit of 8 receivers"),
        (receiver("https://example.com"), "a receiver's name must be"),
        (Change::RemoveSilence { id: 9_999 }, "there is no silence"),
        (Change::RemoveGroup { name: "builtin".into(), file: None }, "built-in rules cannot be removed"),
        (Change::EnableBuiltin { name: "A".into(), enabled: false }, "\"A\" is not a built-in rule"),
    ] {
        let error = apply(&mut settings, &change, NOW).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn a_plain_name_matches_the_alerts_of_all_services_that_share_it() {
    let labels = Labels::from(["service", "path"].map(|name| (name.to_owned(), "cart (prod)".to_owned())));
    for (matchers, expected) in [
        (r#"service="cart""#, true),
        (r#"service="cart (prod)""#, true),
        (r#"service="cart (test)""#, false),
        (r#"path=~".+", service!="cart""#, false),
        (r#"path="cart""#, false),
    ] {
        assert_eq!(Matchers::parse(matchers).unwrap().accept(&labels), expected, "{matchers}");
    }
}

#[test]
fn a_failed_delivery_is_stored_until_a_later_one_succeeds() {
    let mut settings = Settings::from([(format!("{RECEIVER_KEY}pager"), String::new())]);
    let mut record = |name: &str, time, error: &str| {
        let (name, error) = (name.to_owned(), error.to_owned());
        let attempt = ReceiverStatus { name, attempted_at: Some(time), error, ..ReceiverStatus::default() };
        let writes = record_deliveries(&settings, &[attempt]);
        settings.extend(writes.iter().filter_map(|(key, body)| Some((key.clone(), body.clone()?))));
        (writes.len(), delivery(&settings, "pager").map(|it| it.error))
    };
    let refused = || Some("refused".to_owned());
    assert_eq!([record("pager", 1, ""), record("removed", 2, "refused")], [(0, None), (0, None)]);
    assert_eq!(
        [record("pager", 3, "refused"), record("pager", 4, "refused")],
        [(1, refused()), (0, refused())]
    );
    assert_eq!(record("pager", 5, ""), (1, Some(String::new())));
    assert_eq!(record("pager", 4, "refused"), (0, Some(String::new())), "another node's earlier attempt");
}
