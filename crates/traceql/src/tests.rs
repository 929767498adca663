//! The language without a store. The node's tests cover the fields and the search.

use std::cell::RefCell;

use metaflow_query::Selection;
use metaflow_query::language::{self, Block, Each, Error, Parameters, Read, SearchGuard};
use metaflow_schema::ddl::IDS;

use crate::{
    Backend,
    api::Request,
    spanset::{Span, Trace},
    syntax::Query,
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
    fn assemble(&self, _: &str) -> Result<Vec<(String, Option<usize>)>, Error> {
        Ok(vec![])
    }
}

/// The names of the selected spans. A field such as `.a` is true for the span of that name.
fn select(text: &str, parents: &[Option<usize>]) -> String {
    let query = Query::parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    let tested: Vec<_> = text.split('.').skip(1).filter_map(|rest| rest.get(..1)).collect();
    let span = |(start_us, name): (u64, char)| Span {
        name: name.into(),
        start_us,
        end_us: 2 * start_us,
        passes: tested.iter().map(|field| field.starts_with(name)).collect(),
        values: vec![(start_us * 1_000).to_string(); query.fields.len()],
        ..Span::default()
    };
    let trace =
        Trace::new((1..).zip('a'..).take(parents.len()).map(span).collect(), parents.to_vec()).unwrap();
    let members = SearchGuard::run(|| Ok(()), |guard| query.root.evaluate(&trace, guard)).unwrap();
    trace.select(&members).map(|span| span.name.as_str()).collect()
}

#[test]
fn operators_select_related_spans() {
    // a has the children b and d, and b has c.
    let parents = [None, Some(0), Some(1), Some(0)];
    for (query, expected) in [
        ("{ .a || .b && !.a }", "b"),
        ("{.a} > {}", "bd"),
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
        ("{ duration > soon }", "1:14: parse error: expected a number or a duration such as 250ms"),
        ("{ .a = .b }", "1:8: parse error: expected a quoted string, a number"),
        ("{ .a + 1 > 2 }", "1:6: parse error: expected a comparison such as = \"a\"; arithmetic is not"),
        ("{ .a =~ \"(\" }", "1:9: parse error: invalid regular expression"),
        ("{} | rate()", "1:6: parse error: expected count, avg, min, max, sum or select; for rates"),
        ("cart", "1:1: parse error: expected a spanset such as"),
        (&"(".repeat(10_000), "1:101: parse error: more than 100"),
        (&format!("{{{}", "!".repeat(10_000)), "1:101: parse error: more than 100"),
        (&"{}>".repeat(10_000), "1:301: parse error: more than 100"),
    ] {
        let message = Query::parse(query).unwrap_err().to_string();
        assert!(message.starts_with(expected), "{query:.40}: {message}");
    }
}

#[test]
fn the_manuals_queries_parse() {
    let blocks = include_str!("../../../docs/traceql.md").split("```traceql\n").skip(1);
    let queries: Vec<_> = blocks.flat_map(|block| block.lines().take_while(|line| *line != "```")).collect();
    assert!(queries.len() > 5);
    queries.into_iter().for_each(|query| assert_eq!(Query::parse(query).err(), None, "{query}"));
}

/// With months of pod churn, those take gigabytes.
#[test]
fn searches_and_tag_values_do_not_load_all_names() {
    let parameters =
        Parameters::parse(b"", r#"start=0&q={resource.service.name="cart"}|select(resource.pod)"#);
    for endpoint in ["search", "v2/search/tag/resource.service.name/values"] {
        let backend = Recorder::default();
        let request = Request { parameters: &parameters, backend: &backend, now_seconds: NOW };
        assert!(request.handle(endpoint).unwrap().is_ok());
        let statements = backend.0.take();
        assert!((1..=15).contains(&statements.len()), "{} statements", statements.len());
        assert_eq!(statements.iter().find(|sql| sql.contains(IDS)), None);
    }
}
