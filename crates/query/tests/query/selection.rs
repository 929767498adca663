//! Selections built in Rust compile to the same statements as their SQL equivalents, with the same checks.

use std::time::Duration;

use metaflow_query::{
    Compiled, Request, compile,
    selection::{
        Aggregate, Expr, ExprKind, Fill, Literal, Operator, Predicate, Selection, Step, TimeRange, field,
    },
};

const REQUEST: Request<'static> =
    Request { database: None, now_seconds: 1_700_000_000, timezone: None, is_distributed: false };

fn check(selection: &Selection, sql: &str) {
    let Compiled::Select(expected) = compile(sql, &REQUEST).unwrap() else { panic!("{sql}") };
    let built = selection.compile(&REQUEST).unwrap();
    assert_eq!((built.sql, built.limits, built.notes), (expected.sql, expected.limits, expected.notes));
}

fn requests() -> Selection {
    Selection::new("l7_flow_log").select([Aggregate::Count])
}

#[test]
fn groups_are_filtered_ordered_and_limited() {
    let sum = Expr::from(Aggregate::Sum("request".into()));
    let selection = Selection::new("application")
        .range(TimeRange::since(1_699_999_700))
        .filter(field("pod").is_in(["a", "it's"]))
        .group_by([field("auto_service"), field("l7_protocol").enum_name()])
        .select([sum.clone(), Aggregate::Avg("rrt".into()).filter(field("pod").equals("a").negated())])
        .having(sum.clone().compare(Operator::Greater, 5))
        .order_by_descending(sum)
        .limit(10);
    check(
        &selection,
        "SELECT auto_service, Enum(l7_protocol), Sum(request) AS n, avgIf(rrt, pod != 'a') FROM application \
         WHERE time >= 1699999700 AND pod IN ('a', 'it''s') GROUP BY 1, 2 HAVING n > 5 ORDER BY n DESC LIMIT \
         10",
    );
}

#[test]
fn range_and_step_choose_the_table_and_fill_buckets() {
    for (from, seconds) in [(1_699_999_400, 10), (1_699_999_400, 60), (1_699_800_000, 10)] {
        let selection = Selection::new("application")
            .range(TimeRange::between(from, 1_700_000_000))
            .step(Step { width: Duration::from_secs(seconds), fill: Some(Fill::Null) })
            .select([Aggregate::Quantile { metric: "rrt".into(), level: 0.95 }])
            .order_by(ExprKind::Bucket);
        let sql = format!(
            "SELECT time(time, {seconds}, 1, null) AS t, Percentile(rrt, 95) FROM application \
             WHERE time >= {from} AND time <= 1700000000 GROUP BY t ORDER BY t"
        );
        check(&selection, &sql);
    }
}

#[test]
fn an_empty_list_matches_nothing() {
    for tag in ["pod", "ip", "trace_id", "server_port", "l7_protocol", "time", "auto_service", "host.os"] {
        let sql = requests().filter(field(tag).is_in([""; 0])).compile(&REQUEST).unwrap().sql;
        assert!(!sql.contains("IN ()"), "{sql}");
    }
    let nothing = requests().filter(field("trace_id").is_in([""; 0]));
    check(&nothing, "SELECT count() FROM l7_flow_log WHERE 0");
}

#[test]
fn a_sql_filter_cannot_escape_the_other_conditions() {
    let base = || requests().filter(field("server_port").equals(80));
    check(
        &base().sql_filter("pid = 7 OR pid = 8", &REQUEST).unwrap(),
        "SELECT count() FROM l7_flow_log WHERE server_port = 80 AND (pid = 7 OR pid = 8)",
    );
    for condition in ["1) OR (1", "1 GROUP BY pod", "pid IN (SELECT 1)", &"(".repeat(30_000)] {
        assert!(base().sql_filter(condition, &REQUEST).is_err(), "{condition}");
    }
}

#[test]
fn regexes_are_collected_for_validation() {
    let selection = requests().filter(field("pod").compare(Operator::Match, "a("));
    assert!(selection.compile(&REQUEST).unwrap().regexes.probe().unwrap().contains("'a('"));
}

#[test]
fn invalid_selections_are_rejected_without_a_position() {
    let log = || Selection::new("l7_flow_log");
    let step = |width| log().step(Step { width, fill: None });
    let own_column = Predicate::Exists(ExprKind::Column(0).into());
    for (selection, message) in [
        (Selection::new("nothing").select([Aggregate::Count]), "unknown table nothing"),
        (log(), "no columns are selected"),
        (log().select([field("1; DROP TABLE x")]), "has no tag or metric"),
        (requests().limit(u64::MAX), "is too large"),
        (step(Duration::ZERO), "invalid step"),
        (step(Duration::MAX), "invalid step"),
        (log().select([ExprKind::Bucket]), "requires a step"),
        (log().select([ExprKind::Column(0)]), "cannot be referenced"),
        (log().select([ExprKind::Column(0)]).filter(own_column), "cannot be referenced"),
        (log().select([Literal::Float(f64::NAN)]), "finite"),
        (requests().filter(field("rrt").equals(f64::INFINITY)), "finite"),
        (log().select([Aggregate::Any(vec![])]), "at least one tag"),
        (log().select([Aggregate::Quantile { metric: "rrt".into(), level: f64::NAN }]), "invalid quantile"),
        (log().select([Aggregate::Histogram { metric: "rrt".into(), bins: 0 }]), "invalid number of bins"),
        (requests().filter(field("trace_id").is_in(vec!["x".repeat(100); 3_000])), "too complex"),
    ] {
        let error = selection.compile(&REQUEST).unwrap_err().to_string();
        assert!(error.contains(message) && !error.contains("(line"), "{message}: {error}");
    }
}

#[test]
fn a_dashboard_variable_adds_only_the_condition_that_its_value_needs() {
    let sql = |pod: &str| {
        format!("SELECT count() FROM l7_flow_log WHERE pid_1 = 1 AND ('{pod}' = '.*' OR pod = '{pod}')")
    };
    let own = || requests().filter(field("pid_1").equals(1));
    check(&own(), &sql(".*"));
    check(&own().filter(field("pod").equals("cart")), &sql("cart"));
}

#[test]
fn a_rate_warns_of_the_gaps_in_its_range() {
    let (early, late) = ("time >= 1699999000 AND time < 1699999060", "time >= 1699999600");
    for (column, filter, has_note) in [
        ("Avg(request)", format!("({early}) OR {late}"), true),
        ("PerSecond(Sum(request))", format!("{late} AND NOT time BETWEEN 1699999700 AND 1699999800"), true),
        ("Avg(request)", format!("{early} AND (server_port = 80 OR server_port = 443)"), false),
        ("Sum(request)", format!("({early}) OR {late}"), false),
    ] {
        let sql = format!("SELECT {column} FROM application WHERE {filter}");
        let Compiled::Select(statement) = compile(&sql, &REQUEST).unwrap() else { panic!("{sql}") };
        assert_eq!(statement.notes.concat().contains("gaps"), has_note, "{sql}");
    }
}

#[test]
fn a_range_that_starts_before_the_retention_has_a_note() {
    for (table, range, setting) in [
        (
            "requests",
            "time > now() - 7 * 86400",
            Some("3 days are missing, because they expire (retention.requests)"),
        ),
        ("requests", "time < now() - 4 * 86400", Some("retention.requests")),
        ("requests", "time >= toStartOfHour(now() - 3 * 86400)", None),
        ("requests", "time > 0", None),
        ("logs", "time > now() - 7 * 86400", None),
        ("logs", "time > now() - 30 * 86400", Some("retention.logs")),
        ("`application.1s`", "time > now() - 2 * 86400", Some("1 day are missing")),
        // The job has not run, so this reads raw minutes.
        ("application", "time > now() - 725 * 3600", Some("retention.raw_minute_metrics")),
        // Hourly rows take over.
        ("application", "time > now() - 90 * 86400", None),
        ("application", "time > now() - 400 * 86400", Some("retention.hour_metrics")),
    ] {
        let value = if table == "logs" { "count()" } else { "Sum(request)" };
        let sql = format!("SELECT {value} FROM {table} WHERE {range}");
        let Compiled::Select(statement) = compile(&sql, &REQUEST).unwrap() else { panic!("{sql}") };
        let notes = statement.notes.concat();
        assert!(setting.map_or_else(|| !notes.contains("expire"), |it| notes.contains(it)), "{sql}: {notes}");
    }
}
