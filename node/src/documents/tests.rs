//! Conflicts, history and limits of documents, and the validation of dashboards.

use super::*;

fn edit(id: &str, content: Option<&str>, replaces: &[&str]) -> Edit {
    let replaces = replaces.iter().map(|it| (*it).to_owned()).collect();
    let (id, content) = (id.to_owned(), content.map(str::to_owned));
    Edit { kind: Kind::Dashboard, id, title: String::new(), content, replaces }
}

fn save(settings: &mut SettingsMap, node_id: u16, edit: &Edit) -> Result<String, Error> {
    let author = Author { who: "ann".to_owned(), node_id, now: node_id.into() };
    let Plan { writes, retired, version } = plan(settings, edit, &pack(edit)?, &author)?;
    settings::apply(settings, writes.into_iter().chain(retired.into_iter().map(|(key, _)| (key, None))));
    Ok(version)
}

fn current(settings: &SettingsMap) -> Vec<String> {
    one(settings, Kind::Dashboard, "a").current().map(|stored| stored.content().unwrap()).collect()
}

#[test]
fn a_stale_edit_is_refused() {
    let mut settings = SettingsMap::new();
    let first = save(&mut settings, 1, &edit("a", Some("first"), &[])).unwrap();
    save(&mut settings, 2, &edit("a", Some("second"), &[&first])).unwrap();
    for stale in
        [edit("a", Some("third"), &[&first]), edit("a", Some("third"), &[]), edit("a", None, &[&first])]
    {
        assert!(matches!(save(&mut settings, 1, &stale), Err(Error::Conflict(_))), "{stale:?}");
    }
    assert_eq!(current(&settings), ["second"]);
}

#[test]
fn edits_on_separated_nodes_both_survive_until_one_is_chosen() {
    for (other, expected) in [(Some("right"), &["right", "left"][..]), (None, &["left"])] {
        let mut left = SettingsMap::new();
        let first = save(&mut left, 3, &edit("a", Some("first"), &[])).unwrap();
        let mut right = left.clone();
        let mut versions = vec![save(&mut left, 1, &edit("a", Some("left"), &[&first])).unwrap()];
        let version = save(&mut right, 2, &edit("a", other, &[&first])).unwrap();
        left.extend(right);
        assert_eq!(current(&left), expected);
        if other.is_some() {
            assert!(save(&mut left, 1, &edit("a", Some("blind"), &[&versions[0]])).is_err());
            versions.push(version);
        }
        save(&mut left, 1, &Edit { replaces: versions, ..edit("a", Some("chosen"), &[]) }).unwrap();
        assert_eq!(current(&left), ["chosen"]);
    }
}

#[test]
fn history_is_bounded_and_a_deleted_document_stays_deleted() {
    let (mut settings, mut replaces) = (SettingsMap::new(), Vec::new());
    for number in 0..20_u16 {
        let next = Edit { replaces, ..edit("a", Some(&number.to_string()), &[]) };
        replaces = vec![save(&mut settings, number % 3, &next).unwrap()];
    }
    let history =
        Vec::from_iter(one(&settings, Kind::Dashboard, "a").history().map(|it| it.content().unwrap()));
    assert_eq!((history, settings.len()), (["18", "17", "16", "15"].map(str::to_owned).into(), 5));
    // A node that missed the deletion still has the revisions.
    let stale = settings.clone();
    save(&mut settings, 7, &Edit { replaces, ..edit("a", None, &[]) }).unwrap();
    settings.extend(stale);
    assert!(current(&settings).is_empty());
    save(&mut settings, 1, &edit("a", Some("again"), &[])).unwrap();
    assert_eq!(current(&settings), ["again"]);
}

#[test]
fn the_number_of_documents_is_limited() {
    let mut settings = SettingsMap::new();
    let version = save(&mut settings, 1, &edit("a", Some(""), &[])).unwrap();
    let body = settings.values().next().unwrap().clone();
    settings.extend((1..DOCUMENTS_MAX).map(|number| (format!("dashboard/{number}\n1\n1"), body.clone())));
    assert!(save(&mut settings, 1, &edit("b", Some(""), &[])).unwrap_err().to_string().contains("limit"));
    save(&mut settings, 1, &edit("a", Some("changed"), &[&version])).unwrap();
}

#[test]
fn malformed_dashboards_are_refused_with_the_position() {
    for (text, expected) in [
        ("{\n  \"title\": \"a\",\n}", "line 3, column 1: trailing comma"),
        (
            "{\"title\": \"a\",\n\"panels\": [7]}",
            "line 2, column 12: invalid type: integer `7`, expected a panel",
        ),
        (r#"{"title": "a", "panels": [{"targets": [{"expr": 1}]}]}"#, "line 1, column 49: invalid type"),
        (r#"{"panels": []}"#, "a dashboard needs a title"),
        (r#"{"title": "a", "uid": "../b"}"#, "set a uid"),
        (r#"{"title": "a", "uid": "metaflow-hosts"}"#, "the uid metaflow-hosts is reserved"),
        (r#"{"title": "a", "rows": [{"panels": [{"title": 1}]}]}"#, "in a row: invalid type"),
        (&"{\"dashboard\":".repeat(10_000), "line 1, column "),
    ] {
        let error = dashboard::parse(text).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn different_titles_get_different_uids_and_keep_them() {
    let long = "A title that is longer than a UID may be, number";
    let (first, second) = (format!("{long} 1"), format!("{long} 2"));
    let titles = ["订单 Redis", "支付 Redis", "Заказы", "Платежи", "C++ API", "C# API", "?", &first, &second];
    let uid = |title: &str, stored: &BTreeMap<String, String>| {
        dashboard::parse_among(&serde_json::json!({ "title": title }).to_string(), stored).unwrap().uid
    };
    let mut stored = BTreeMap::from([("redis".to_owned(), titles[0].to_owned())]);
    for title in titles.iter().chain(titles.iter().rev()) {
        stored.insert(uid(title, &stored), (*title).to_owned());
    }
    assert_eq!(stored.len(), titles.len(), "{stored:?}");
    assert_eq!([&stored["redis"], &stored["c-api"]], [titles[0], "C++ API"]);
    stored.remove("c-api");
    assert_eq!(stored[&uid("C# API", &stored)], "C# API");
}

#[test]
fn what_the_ui_ignores_is_listed() {
    let text = r#"{"dashboard": {
        "title": "My Shop!", "templating": {"list": [{"name": "f", "type": "adhoc"}]},
        "annotations": {"list": [
            {"builtIn": 1}, {"name": "Restarts", "expr": "changes(start_time[1m])"},
            {"name": "Releases", "datasource": {"type": "grafana"}, "target": {"tags": ["release"]}}]},
        "panels": [
            {"type": "row", "panels": [{"type": "geomap", "title": "World"}]},
            {"type": "state-timeline", "repeat": "f", "targets": [{"sql": "SELECT 1"}],
             "transformations": [{"id": "filterFieldsByName"}],
             "fieldConfig": {"defaults": {"custom": {"axisPlacement": "right"}}}},
            {"type": "timeseries", "title": "Load", "timeShift": "1d", "repeat": null,
             "targets": [{"expr": "up"}, {"datasource": {"type": "influxdb"}}],
             "transformations": [{"id": "reduce"}],
             "fieldConfig": {"defaults": {
                "unit": "s", "custom": {"lineWidth": 2, "scaleDistribution": {"type": "log"}}}}}]}}"#;
    let parsed = dashboard::parse(text).unwrap();
    let expected = [
        "annotations without PromQL, LogQL or SQL text: \"Releases\"",
        "panels of the type geomap: \"World\"",
        "queries of the data source influxdb: \"Load\"",
        "the field option custom.scaleDistribution: \"Load\"",
        "the panel option timeShift: \"Load\"",
        "the transformation reduce: \"Load\"",
        "variables of the type adhoc: \"f\"",
        "styling: lineWidth",
    ];
    assert_eq!((parsed.uid.as_str(), parsed.ignored), ("my-shop", expected.map(str::to_owned).into()));
    assert!(parsed.json.contains("geomap"), "an export has everything");
}

#[test]
fn no_value_of_the_wrong_kind_makes_an_import_panic() {
    use serde_json::{Value, json};
    fn pointers(value: &Value, at: &str, all: &mut Vec<String>) {
        all.push(at.to_owned());
        let fields = value.as_object().into_iter().flatten().map(|(name, it)| (name.clone(), it));
        let items = value.as_array().into_iter().flatten().enumerate().map(|(n, it)| (n.to_string(), it));
        fields.chain(items.take(2)).for_each(|(name, it)| pointers(it, &format!("{at}/{name}"), all));
    }
    let bundled = include_str!("../../../deploy/grafana/dashboards/dns.json");
    let mut whole: Value = serde_json::from_str(bundled).unwrap();
    whole["uid"] = json!("own");
    let (mut all, mut refused) = (vec![], 0);
    pointers(&whole, "", &mut all);
    for pointer in &all {
        for wrong in [json!(null), json!(-1e300), json!("é".repeat(300)), json!([[]]), json!({ "": {} })] {
            let mut changed = whole.clone();
            *changed.pointer_mut(pointer).unwrap() = wrong;
            refused += usize::from(dashboard::parse(&changed.to_string()).is_err());
        }
    }
    assert!((20..4 * all.len()).contains(&refused), "{refused} for {} values", all.len());
}
