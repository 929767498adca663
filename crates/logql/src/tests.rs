//! The language without a store. The node's tests cover what is pushed down.

use metaflow_promql::Steps;
use metaflow_query::{
    Selection,
    language::{Backend, Block, Each, Error, Parameters, Read, SearchGuard},
};

use crate::{
    pipeline::entry::{ERROR, ERROR_DETAILS, Entry, Origin},
    syntax::{LogQuery, metric::MetricQuery},
};

fn run(pipeline: &str, line: &str) -> Option<Entry> {
    let query = LogQuery::parse(&format!("{{}} {pipeline}")).unwrap_or_else(|it| panic!("{pipeline}: {it}"));
    let mut entry = Entry::default();
    line.clone_into(&mut entry.line);
    entry.set("source", "logcli".to_owned(), Origin::Stream);
    SearchGuard::run(|| Ok(()), |guard| query.stages.iter().all(|stage| stage.apply(&mut entry, guard)))
        .unwrap()
        .then_some(entry)
}

fn parse(text: &str) -> Result<(), Error> {
    match LogQuery::is_next(text) {
        true => LogQuery::parse(text).map(drop),
        false => MetricQuery::parse(text, Steps::instant(0)).map(drop),
    }
}

#[test]
fn pipelines_filter_parse_and_format_lines() {
    for case in include_str!("../testdata/pipelines.txt").split("\n\n").skip(1) {
        let mut lines = case.lines().peekable();
        let pipeline = lines.next().unwrap();
        while let Some(input) = lines.next().map(|line| line.strip_prefix("< ").unwrap()) {
            let expected =
                lines.next_if(|line| line.starts_with('>')).map(|line| match line.strip_suffix('=') {
                    Some(labels) => format!("{labels}{input}"),
                    None => line.to_owned(),
                });
            let labels = |entry: &Entry| entry.labels(|name, _| !["source", ERROR_DETAILS].contains(&name));
            let actual = run(pipeline, input).map(|entry| format!("> {} {}", labels(&entry), entry.line));
            assert_eq!(actual, expected, "{pipeline} on {input}");
        }
    }
    assert_eq!(run("| decolorize", "\x1b[1;31mred\x1b[0m.").unwrap().line, "red.");
}

#[test]
fn errors_have_a_position_and_a_suggestion() {
    for (query, expected) in [
        (
            "{a=\"b\"}\n  | jsn",
            "2:5: parse error: expected a label filter such as level=\"error\", or one of json",
        ),
        ("{a=b}", "1:4: parse error: expected a quoted string"),
        ("{a=\"b\"} |~ `(`", "1:12: parse error: invalid regular expression"),
        ("{a=\"b\"} | a > \"1\"", "1:15: parse error: expected a number, duration or size without quotes"),
        ("{a=\"b\"} | a = ip(\"::1/129\")", "1:18: parse error: expected an address, a range or a block"),
        ("rate({}[1m]) by (a)", "1:1: parse error: rate cannot be grouped; write sum by"),
        ("topk(1.5, rate({}[1m]))", "1:6: parse error: expected a positive integer"),
        ("-rate({}[1m])", "1:1: parse error: expected a decimal number"),
        ("{a=\"b\"} | pattern `<a><b>`", "1:19: parse error: two captures need text between them"),
        (
            "{a=\"b\"} | line_format `{{msg}}`",
            "1:23: parse error: invalid template: msg is not supported; write",
        ),
        ("{a=\"b\"} | line_format `{{if .a}}`", "1:23: parse error: invalid template: if without end"),
        ("{a=\"b\"}[5m]", "1:8: parse error: a range needs a function, as in rate("),
        ("sum({a=\"b\"})", "1:5: parse error: log lines need a function here"),
        ("rate({a=\"b\"})", "1:13: parse error: expected a stage, or a range such as [5m]"),
        ("max_over_time({a=\"b\"}[5m])", "1:1: parse error: max_over_time needs values; add | unwrap"),
        ("count_over_time({} | unwrap a [5m])", "1:20: parse error: unwrap needs a function of values"),
        ("1 + log_0", "1:5: parse error: expected a stream selector such as"),
        ("increase({a=\"b\"}[5m])", "1:1: parse error: expected a stream selector such as"),
    ] {
        let message = parse(query).unwrap_err().to_string();
        assert!(message.starts_with(expected), "{query}: {message}");
    }
}

#[test]
fn the_manuals_queries_parse() {
    let blocks = include_str!("../../../docs/logql.md").split("```logql\n").skip(1);
    let queries: Vec<_> = blocks.flat_map(|block| block.lines().take_while(|line| *line != "```")).collect();
    assert!(queries.len() > 5);
    queries.into_iter().for_each(|query| assert_eq!(parse(query), Ok(()), "{query}"));
}

#[test]
fn deep_or_long_queries_are_refused() {
    for (start, repeated) in [
        ("", "("),
        ("", "sum("),
        ("rate(", "("),
        ("{} |", "("),
        ("{}", "|json"),
        ("{} |=\"a\"", "or\"a\""),
        ("1", "+rate({}[1s])"),
    ] {
        let query = format!("{start}{}{{}}", repeated.repeat(4_000));
        let message = parse(&query).unwrap_err().to_string();
        assert!(message.contains("more than"), "{repeated}: {message}");
    }
    for repeated in ["{{if 1}}", "{{(((((((((((((((((((((((((((((((((((1", "{{.a}}"] {
        let message =
            parse(&format!("{{}} | line_format `{}`", repeated.repeat(1_000))).unwrap_err().to_string();
        assert!(message.contains("more than"), "{repeated}: {message}");
    }
}

#[test]
fn a_line_cannot_grow_without_bound() {
    let keys: Vec<_> = (0..10_000).map(|key| format!("\"{key}\":1")).collect();
    let wide = format!("{{\"{}\":{{{}}}}}", "k".repeat(100_000), keys.join(","));
    let deep = format!("{}1{}", "{\"a\":".repeat(10_000), "}".repeat(10_000));
    let doubling = "| line_format `{{__line__}}{{__line__}}`".repeat(40);
    for (pipeline, line, error) in [
        ("| json", wide.as_str(), "LabelsTooLargeErr"),
        ("| json", &deep, ""),
        ("| line_format `{{count \"a\" __line__}}`", &deep, "TemplateFormatErr"),
        (&doubling, "x", "TemplateFormatErr"),
        ("| line_format `{{repeat 9223372036854775807 __line__}}`", "", "TemplateFormatErr"),
        ("| line_format `{{alignLeft 9223372036854775807 __line__}}`", "", "TemplateFormatErr"),
        ("| line_format `{{replace \"\" __line__ __line__}}`", &deep, "TemplateFormatErr"),
    ] {
        let entry = run(pipeline, line).unwrap();
        assert_eq!(entry.get(ERROR), error, "{pipeline:.60}");
        assert!(entry.line.len() + entry.labels(|_, _| true).bytes() < 3 << 20);
    }
}

/// An empty store that records what its statements read.
#[derive(Default)]
struct Recorder(std::cell::RefCell<Vec<String>>);

const NOW: u32 = 1_800_000_123;

impl Backend for Recorder {
    fn rows(&self, selection: Selection, _: Each<'_, Vec<serde_json::Value>>) -> Result<(), Error> {
        let request = metaflow_query::Request {
            database: None,
            now_seconds: NOW,
            timezone: None,
            is_distributed: false,
        };
        self.0.borrow_mut().extend(selection.compile(&request).unwrap().reads);
        Ok(())
    }

    fn blocks(&self, _: Read, _: Each<'_, Block>) -> Result<(), Error> {
        Ok(())
    }

    fn check_canceled(&self) -> Result<(), Error> {
        Ok(())
    }
}

#[test]
fn label_lists_warn_if_their_range_is_widened() {
    for (parameters, is_widened) in [
        ("start=1799996400&end=1799999000", true),
        ("start=1799996400&end=1800000000", false),
        (r#"start=1799996400&end=1799999000&query={metaflow_host="a"}"#, false),
    ] {
        let (parameters, backend) = (&Parameters::parse(b"", parameters), &Recorder::default());
        let now_ns = i64::from(NOW) * 1_000_000_000;
        for endpoint in ["labels", "label/job/values"] {
            let request = crate::api::Request { parameters, categorizes_labels: false, backend, now_ns };
            let Some(Ok(crate::api::Response::Wrapped(reply))) = request.handle(endpoint) else { panic!() };
            assert_eq!(reply.notes.warnings.iter().any(|it| it.contains("whole hours")), is_widened);
        }
    }
}

#[test]
fn labels_are_listed_from_stored_counts() {
    let parameters = Parameters::parse(b"", r#"query={app="cart"}"#);
    for endpoint in ["labels", "label/job/values"] {
        let (backend, now_ns) = (Recorder::default(), i64::from(NOW) * 1_000_000_000 + 7);
        let request = crate::api::Request {
            parameters: &parameters,
            categorizes_labels: false,
            backend: &backend,
            now_ns,
        };
        assert!(request.handle(endpoint).unwrap().is_ok());
        let reads = backend.0.take();
        assert!(
            !reads.is_empty() && reads.iter().all(|it| it.contains("counted by hour")),
            "{endpoint}: {reads:?}"
        );
    }
}
