//! The language without a store. The node's tests cover the fields and the search.

use std::cell::RefCell;

use metaflow_query::Selection;
use metaflow_query::language::{self, Block, Each, Error, Parameters, Read};
use metaflow_schema::ddl::IDS;

use crate::{
    Backend,
    api::Request,
    syntax::{Parsed, parse},
    trace::{Span, Trace},
    value::Value,
    view::View,
};

const NOW: u32 = 1_800_000_000;

/// An empty store that records its statements.
#[derive(Default)]
struct Recorder(RefCell<Vec<String>>);

impl language::Backend for Recorder {
    fn rows(&self, selection: Selection, _: Each<'_, Vec<serde_json::Value>>) -> Result<(), Error> {
        let request = metaflow_query::Request {
            database: None,
            now_seconds: NOW,
            timezone: None,
            is_distributed: false,
        };
        self.0.borrow_mut().push(selection.compile(&request).unwrap().sql);
        Ok(())
    }

    fn blocks(&self, _: Read, _: Each<'_, Block>) -> Result<(), Error> {
        Ok(())
    }

    fn check_canceled(&self) -> Result<(), Error> {
        Ok(())
    }
}

impl Backend for Recorder {
    fn assemble(&self, _: crate::Seed<'_>) -> Result<crate::Assembled, Error> {
        Ok(crate::Assembled::default())
    }
}

/// The names of the selected spans. A field such as `.a` is true for the span of that name.
fn select(text: &str, parents: &[Option<usize>]) -> String {
    let Ok(Parsed::Search(query)) = parse(text) else { panic!("{text}: {:?}", parse(text)) };
    let span = |(start_us, name): (u64, char)| Span {
        name: name.into(),
        start_ns: start_us * 1_000,
        duration_ns: start_us * 1_000,
        values: Vec::from_iter(query.fields.iter().map(|field| match field.name.as_str() {
            "duration" => Value::Duration(start_us.cast_signed() * 1_000),
            _ => Value::Bool(field.key.starts_with(name)),
        })),
        ..Span::default()
    };
    let spans = (1..).zip('a'..).take(parents.len()).map(span).collect();
    let trace = Trace::new(spans, parents.to_vec(), &query.fields).unwrap();
    let sets = query.evaluate(&trace, &|| Ok(())).unwrap().into_iter();
    Vec::from_iter(sets.map(|set| String::from_iter(set.members.keys().map(|at| &*trace.spans[*at].name))))
        .join(" ")
}

#[test]
fn operators_select_related_spans() {
    // a has the children b and d, and b has c.
    let parents = [None, Some(0), Some(1), Some(0)];
    for (query, expected) in [
        ("{ .a || .b && !.a }", "b"),
        ("{.a} > {}", "bd"),
        ("{ duration * 2 - 1us > 2 ^ 2 * 1us && 7 / 2 = 3 }", "cd"),
        ("by(span:childCount)", "cd b a"),
        ("by(span:childCount) | count() < 2 | coalesce()", "ab"),
        ("{ !.b } | {.a} >> {}", "cd"),
        ("{ nestedSetLeft = 3 && nestedSetRight = 4 && nestedSetParent = 2 }", "c"),
        ("{.a} >> {}", "bcd"),
        ("{.c} < {}", "b"),
        ("{.c} << {}", "ab"),
        ("{.b} ~ {}", "d"),
        ("{.a} !> {}", "ac"),
        ("{.a || .d} &>> {.c}", "ac"),
        ("{.a} > {} > {}", "c"),
        ("{.a} && {.c}", "ac"),
        ("{.a} && {.x}", ""),
        ("{.x} || {.a} > {.d}", "d"),
        ("({.a} > {}) | count() = 2 | {.b} with(most_recent=true)", "b"),
        ("{.a || .b} | avg(duration) > 1us | max(duration) < 2us", ""),
        ("{.a || .b} | sum(duration) = 3us | select(name)", "ab"),
        (r#"{ nestedSetParent<0 && rootName =~ "a|x" && traceDuration >= 7us }"#, "a"),
    ] {
        assert_eq!(select(query, &parents), expected, "{query}");
    }
    assert_eq!(select("{.a} >> {}", &[Some(1), Some(0), Some(2)]), "ab");
}

#[test]
fn errors_have_a_position_and_a_suggestion() {
    for (query, expected) in [
        (
            "{ http.method = \"GET\" }",
            "1:3: parse error: expected an attribute that starts with span., resource.",
        ),
        ("{\n status = \"error\" }", "2:11: parse error: expected one of error, ok, unset, without quotes"),
        ("{ duration > 1x }", "1:14: parse error: expected a number or a duration such as 250ms"),
        ("{ name + 1 > 2 }", "1:3: parse error: expected a number"),
        ("{ .a =~ \"(\" }", "1:9: parse error: invalid regular expression"),
        ("{} | rate() | topk(0)", "1:20: parse error: expected a positive integer"),
        ("cart", "1:1: parse error: expected a spanset such as"),
        (&"(".repeat(10_000), "1:34: parse error: the expression is more than 32"),
        (&format!("{{{}", "(".repeat(10_000)), "1:35: parse error: the expression is more"),
        (&("(".repeat(10_000) + "{}|rate()"), "1:34: parse error: the expression is more"),
        (&format!("{{{}", "!".repeat(10_000)), "1:35: parse error: the expression is more"),
        (&"{}>".repeat(10_000), "1:601: parse error: more than 200"),
    ] {
        let message = parse(query).unwrap_err().to_string();
        assert!(message.starts_with(expected), "{query:.40}: {message}");
    }
}

#[test]
fn the_manuals_queries_parse() {
    let blocks = include_str!("../../../docs/traceql.md").split("```traceql\n").skip(1);
    let queries: Vec<_> = blocks.flat_map(|block| block.lines().take_while(|line| *line != "```")).collect();
    assert!(queries.len() > 5);
    queries.into_iter().for_each(|query| assert_eq!(parse(query).err(), None, "{query}"));
}

#[test]
fn the_longest_queries_fit_into_the_stack() {
    for query in [
        format!("{{{}.a}}", ".a||.b%26%26".repeat(98)),
        format!("{{{}1>1}}", ".a *".repeat(195)),
        "{}>".repeat(198) + "{}",
    ] {
        let parameters = Parameters::parse(b"", &format!("q={query}"));
        let request = Request { parameters: &parameters, backend: &Recorder::default(), now_seconds: NOW };
        assert_eq!(request.handle("search").unwrap().err(), None);
        select(&query.replace("%26", "&"), &[None]);
    }
}

/// With months of pod churn, those take gigabytes.
#[test]
fn searches_and_tag_values_do_not_load_all_names() {
    let parameters =
        Parameters::parse(b"", r#"start=0&q={resource.service.name="cart"}|select(resource.metaflow.pod)"#);
    for endpoint in ["search", "v2/search/tag/resource.service.name/values"] {
        let backend = Recorder::default();
        let request = Request { parameters: &parameters, backend: &backend, now_seconds: NOW };
        assert!(request.handle(endpoint).unwrap().is_ok());
        let statements = backend.0.take();
        assert!((1..=15).contains(&statements.len()), "{} statements", statements.len());
        assert_eq!(statements.iter().find(|sql| sql.contains(IDS)), None);
    }
}

#[test]
fn a_required_name_selects_requests_by_their_endpoint_first() {
    for (query, pattern) in [
        (r#"{ name = "GET /cart" && duration > 1s }"#, Some("%/cart'")),
        (r#"{ name = "PING" }"#, Some("%PING'")),
        (r#"{ name = "COM QUERY a\\b%c_d" }"#, Some("%a_b_c_d'")),
        (r#"{ name = "GET /cart" || duration > 1s }"#, None),
        (r#"{ !(name = "GET /cart") }"#, None),
    ] {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let (parameters, backend) = (Parameters::parse(b"", &format!("q={encoded}")), Recorder::default());
        let request = Request { parameters: &parameters, backend: &backend, now_seconds: NOW };
        assert!(request.handle("search").unwrap().is_ok());
        let sql = backend.0.take().into_iter().find(|sql| sql.contains("l7_flow_log")).unwrap();
        assert_eq!(sql.contains(&format!("'{}", pattern.unwrap_or("%"))), pattern.is_some(), "{sql}");
        assert!(pattern.is_none() || !sql.contains("request_type_id IN"), "no index serves {sql}");
    }
}

/// A store in which each view has this many rows in the last minute, and nothing else.
struct Busy(u64, Recorder);

impl language::Backend for Busy {
    fn rows(&self, selection: Selection, each: Each<'_, Vec<serde_json::Value>>) -> Result<(), Error> {
        self.1.rows(selection, each)?;
        let is_rate = self.1.0.borrow().len() <= View::ALL.len();
        if is_rate { each(vec![self.0.into()]) } else { Ok(()) }
    }

    fn blocks(&self, _: Read, _: Each<'_, Block>) -> Result<(), Error> {
        Ok(())
    }

    fn check_canceled(&self) -> Result<(), Error> {
        Ok(())
    }
}

impl Backend for Busy {
    fn assemble(&self, _: crate::Seed<'_>) -> Result<crate::Assembled, Error> {
        Ok(crate::Assembled::default())
    }
}

#[test]
fn tags_come_from_the_latest_spans_if_there_are_many() {
    let start = NOW - 3_600;
    let parameters = Parameters::parse(b"", &format!("start={start}&end={NOW}"));
    for endpoint in ["v2/search/tags", "v2/search/tag/span.tenant/values"] {
        for (per_minute, seconds) in [(0, None), (8_000, None), (100_000, Some(300)), (9_000_000, Some(30))] {
            let backend = Busy(per_minute, Recorder::default());
            let request = Request { parameters: &parameters, backend: &backend, now_seconds: NOW };
            let since = request.handle(endpoint).unwrap().unwrap().sampled_since();
            assert_eq!(since, seconds.map(|it| u64::from(NOW) - it), "{endpoint}");
            let reads_all = backend.1.0.take().iter().any(|sql| sql.contains(&start.to_string()));
            assert_eq!(reads_all, since.is_none(), "{endpoint} at {per_minute}");
        }
    }
}

/// Needs a checkout of Tempo in `METAFLOW_TEST_TEMPO`. Valid queries must also compile.
#[test]
fn tempos_examples_are_accepted_or_refused_as_there() {
    let checkout = std::env::var("METAFLOW_TEST_TEMPO").expect("METAFLOW_TEST_TEMPO is set");
    let examples = std::fs::read_to_string(format!("{checkout}/pkg/traceql/test_examples.yaml")).unwrap();
    let (mut is_valid, mut counts, mut failures) = (false, [0; 2], vec![]);
    for line in examples.lines() {
        if line.starts_with(char::is_alphabetic) {
            is_valid = line == "valid:";
        }
        let query: String = match line.strip_prefix("  - ") {
            Some(quoted) if quoted.starts_with('"') => serde_json::from_str(quoted).unwrap(),
            Some(quoted) => quoted.split('\'').nth(1).unwrap().to_owned(),
            None => continue,
        };
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let parameters = Parameters::parse(b"", &format!("q={encoded}"));
        let request = Request { parameters: &parameters, backend: &Recorder::default(), now_seconds: NOW };
        let errors = ["search", "metrics/query_range"].map(|it| request.handle(it).unwrap().err());
        counts[usize::from(is_valid)] += 1;
        if errors.contains(&None) != is_valid {
            failures.push(format!("{query}: {errors:?}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(counts[0] >= 150 && counts[1] >= 284, "only {counts:?} examples ran");
}
