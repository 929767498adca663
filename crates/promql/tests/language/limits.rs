//! Malformed, oversized and canceled queries end with an error that explains why.

use metaflow_promql::{Query, Steps, Value};
use metaflow_query::language::{Error, NAME};

use crate::memory::{Memory, Point};

const BYTES_MAX: usize = 1 << 20;

/// A hundred series of `m`, with a sample at time 0.
fn memory() -> Memory {
    let series = |id: u32| {
        ([(NAME, "m"), ("id", &id.to_string())].into_iter().collect(), [(0, Point::Float(1.0))].into())
    };
    Memory { series: (0..100).map(series).collect(), ..Memory::default() }
}

fn error(query: &str, steps: Steps, memory: &Memory) -> Option<Error> {
    Query::parse(query, steps).and_then(|query| query.evaluate(memory, BYTES_MAX)).err()
}

fn check(query: &str, expected: &str) {
    let message =
        error(query, Steps::instant(0), &memory()).map(|error| error.to_string()).unwrap_or_default();
    assert!(message.contains(expected), "{query:.80}: {message}");
}

#[test]
fn syntax_errors_have_a_position_and_a_reason() {
    for (query, expected) in [
        ("", "1:1: parse error: expected an expression, found the end of the query"),
        ("sum(\n  rate(m)\n)", "2:8: parse error: expected a range vector, found an instant vector"),
        (r#"m{a="ä" b}"#, r#"1:9: parse error: expected "," or "}", found "b}""#),
        (r#"m{a=~"("}"#, "1:6: parse error: invalid regular expression"),
        (r#"m{a=~"\d"}"#, "invalid escape sequence"),
        (r#"m{a="b}"#, "unterminated string"),
        (r#"{a=~".*"}"#, "a selector needs a metric name"),
        (r#"m{"n"}"#, "the metric name is set twice"),
        ("rat(m[5m])", "1:1: parse error: unknown function rat"),
        ("abs(m, 1)", "too many arguments"),
        ("topk(m)", "expected a scalar"),
        ("clamp(m, 1)", "too few arguments"),
        ("m[0s]", "between 1 ms and 292 years"),
        ("m[1/0]", "between 1 ms and 292 years"),
        ("m[5s1m]", "expected a number or a duration"),
        ("m @ 1e300", "expected a Unix time"),
        ("m offset 1m offset 1m", "set twice"),
        ("m offset 1m [5m]", "must follow the range"),
        ("(m)[5m]", "a range must follow a selector"),
        ("(m) offset 1m", "expected an operator"),
        ("1 < 2", "needs the bool modifier"),
        ("m and 1", "need two instant vectors"),
        ("m * on(a) group_left(a) m", "cannot be in both"),
    ] {
        check(query, expected);
    }
}

#[test]
fn deep_queries_are_refused_before_the_stack_overflows() {
    let shapes = [("(", ")"), ("-", ""), ("abs(", ")"), ("sum(", ")"), ("1+", ""), ("1^", ""), ("m or ", "")];
    for (before, after) in shapes.into_iter().chain([("label_join(", r#","a","")"#)]) {
        let nested = |depth| format!("{}m{}", before.repeat(depth), after.repeat(depth));
        check(&nested(3_000), "more than 128 levels deep");
        let query = Query::parse(&nested(127), Steps::instant(0)).unwrap();
        query.evaluate(&memory(), 64 << 20).unwrap();
    }
    check(&format!("m[{}1]", "(".repeat(10_000)), "more than 128 levels deep");
    check(&" ".repeat(1_100_000), "longer than 1048576 bytes");
}

#[test]
fn memory_and_steps_are_limited() {
    check("m[1h:1s]", "the query needs more than 1 MiB");
    check("count_over_time(vector(1)[290y:1ms])", "a subquery has more than 1000000 steps");
    let doubled = format!("{}m{}", "label_join(".repeat(60), r#","id","","id","id")"#.repeat(60));
    check(&doubled, "the query needs more than 1 MiB");
    assert!(Steps::range(0, 11_000, 1).is_ok() && Steps::range(0, 11_001, 1).is_err());
    assert!(Steps::range(i64::MIN, i64::MAX, 1).is_err() && Steps::range(1, 0, 1).is_err());
}

#[test]
fn only_live_results_count_against_the_memory_limit() {
    // Each term needs over half of the limit.
    let query = ["quantile(0.5, m)"; 10].join("+");
    assert_eq!(error(&query, Steps::range(0, 800, 1).unwrap(), &memory()), None);
}

#[test]
fn aggregations_do_not_hold_their_input() {
    // Counters that rise by their ID every second.
    let series = |id: u32| {
        let labels = [(NAME, "m"), ("id", &id.to_string()), ("odd", &(id % 2).to_string())];
        let samples =
            [0, 60, 120].map(|second| (i64::from(second) * 1_000, Point::Float((id * second).into())));
        (labels.into_iter().collect(), samples.into())
    };
    let memory = Memory { series: (0..2_000).map(series).collect(), ..Memory::default() };
    let steps = Steps::range(61_000, 120_000, 1_000).unwrap();
    assert!(matches!(error("irate(m[5m])", steps, &memory), Some(Error::TooLarge(_))));
    for (query, expected) in [
        ("sum by (odd) (irate(m[5m]))", &[999_000.0, 1_000_000.0][..]),
        ("count(m)", &[2_000.0]),
        ("avg(abs(-irate(m[5m])) * 2)", &[1_999.0]),
        ("max(max_over_time(m[1m:10s]))", &[239_880.0]),
        ("min(m > 0)", &[120.0]),
        ("round(stdvar(irate(m[5m])), 0.25)", &[333_333.25]),
        ("topk by (odd) (2, irate(m[5m]))", &[1_996.0, 1_997.0, 1_998.0, 1_999.0]),
    ] {
        let result = Query::parse(query, steps).unwrap().evaluate(&memory, BYTES_MAX);
        let Value::Matrix(matrix) = result.unwrap().value else { panic!("{query}") };
        assert_eq!(Vec::from_iter(matrix.iter().map(|it| it.values[59])), expected, "{query}");
    }
    assert!(matches!(error("sum by (id) (m)", steps, &memory), Some(Error::TooLarge(_))));
}

#[test]
fn a_canceled_query_stops() {
    let canceled = Memory { is_canceled: true, ..memory() };
    for query in ["sum_over_time(vector(1)[1d:1s])", "count_over_time(m[5m:1s])"] {
        assert_eq!(error(query, Steps::instant(0), &canceled), Some(Error::Interrupted), "{query}");
    }
}
