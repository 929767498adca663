//! Tests of the filter language: its terms, their SQL, and its errors.

use proptest::{prelude::*, test_runner::RngSeed};

use super::{
    Scope::{Live, Logs, Requests, Services, Spans},
    syntax::{site_at, term},
    *,
};
use crate::{Compiled, Request, Selection, compile};

const REQUEST: Request<'static> = Request::at(1_700_000_000);

fn searches(text: &str) -> String {
    let tags = ["auto_service", "endpoint", "request_resource", "response_exception"];
    format!("({})", tags.map(|tag| format!("{tag} ILIKE '%{text}%'")).join(" OR "))
}

#[track_caller]
fn filtered(table: &str, filter: &Filter) -> Selection {
    let add = |selection: Selection, condition: &String| selection.sql_filter(condition, &REQUEST);
    filter.conditions().iter().try_fold(Selection::new(table), add).unwrap()
}

/// The filter has this SQL, and its predicate compiles to the same statement.
#[track_caller]
fn check(scope: Scope, text: &str, expected: &str) {
    let filter = Filter::parse(text, scope).unwrap();
    assert_eq!(filter.conditions().join(" AND "), expected);
    let table = match scope {
        Spans => "spans",
        Logs => "logs",
        _ => "requests",
    };
    let selection = filtered(table, &filter).select([crate::selection::field("time")]);
    let condition = if expected.is_empty() { String::new() } else { format!("WHERE {expected}") };
    let Compiled::Select(written) =
        compile(&format!("SELECT time FROM {table} {condition}"), &REQUEST).unwrap()
    else {
        panic!("not a SELECT");
    };
    assert_eq!(selection.compile(&REQUEST).unwrap().sql, written.sql);
}

#[test]
fn free_text_searches_what_the_scope_lists() {
    check(Requests, " - , ", "");
    check(Requests, "/api/checkout", &searches("/api/checkout"));
    check(Requests, "\"no such\"", &searches("no such"));
    check(Requests, "1=1", &searches("1=1"));
    check(Requests, "example.org/a-b", &searches("example.org/a-b"));
    check(Requests, "host=web-1 -curl", &format!("host = 'web-1' AND NOT {}", searches("curl")));
    check(Services, "shop /cart", "auto_service ILIKE '%shop%' AND endpoint ILIKE '%/cart%'");
    check(Logs, "12:00:05,123", "body ILIKE '%12:00:05,123%'");
    check(Logs, "refused", "body ILIKE '%refused%'");
    check(Logs, "\"OR\" \"=\"", "body ILIKE '%OR%' AND body ILIKE '%=%'");
}

#[test]
fn values_have_units_classes_and_names() {
    check(Requests, "code>=500", "response_code >= '500'");
    check(
        Requests,
        "code<400",
        "(response_code < '400' AND (response_code != 0 OR response_status_str = 'normal'))",
    );
    check(Requests, "code=5xx", "response_code BETWEEN 500 AND 599");
    check(Requests, "code!=2XX,404", "NOT (response_code BETWEEN 200 AND 299 OR response_code = '404')");
    check(Requests, "status=500", "response_code = '500'");
    check(Requests, "status=ok", "response_status_str = 'normal'");
    check(Requests, "status=server_error", "response_status_str = 'server error'");
    check(Requests, "status=error", "response_status_str IN ('client error', 'server error', 'timeout')");
    check(
        Requests,
        "duration>1s duration<=2.5ms",
        "response_duration > '1000000' AND response_duration <= '2500'",
    );
    check(Requests, "size>1KiB", "response_length > '1024'");
    check(Requests, "protocol=postgres", "l7_protocol_str ILIKE 'postgres%'");
    check(Requests, &term("protocol", "HTTP"), "l7_protocol_str ILIKE 'HTTP'");
    check(Requests, "protocol=\"postgres\"", "l7_protocol_str ILIKE 'postgres%'");
    check(Requests, "method=get", "request_type ILIKE 'get'");
    check(Logs, "service=cart", "(auto_service = 'cart' OR app_service = 'cart')");
    check(Logs, "level>=error", "level_str IN ('error', 'fatal')");
    check(Logs, "level=WARNING trace=ab", "level_str = 'warn' AND trace_id = 'ab'");
}

#[test]
fn values_stay_text() {
    check(Requests, "service=orders,cart", "auto_service IN ('orders', 'cart')");
    check(Requests, r#"endpoint="a, b","c \" d""#, r#"endpoint IN ('a, b', 'c " d')"#);
    check(Requests, "endpoint=\"open end", "endpoint = 'open end'");
    check(Requests, "pod=\"\"", "pod = ''");
    check(Requests, "-namespace!=shop", "auto_namespace = 'shop'");
    check(Requests, "endpoint!~a_b%", r"NOT (endpoint ILIKE '%a\\_b\\%%')");
    check(Requests, "method=g*", r"request_type ILIKE 'g\\*'");
    check(Requests, "k8s.label.example.org/x-y=a.b", "`k8s.label.example.org/x-y` = 'a.b'");
    check(Requests, r"host=\'🛒", r"host = '\\\'🛒'");
}

#[test]
fn spans_have_the_tags_of_their_own_side() {
    check(Spans, "duration>1s", "duration > '1000000'");
    check(Spans, "attribute.size_class=a", "(`attribute.size_class` = 'a' OR `resource.size_class` = 'a')");
    check(Spans, "-size>1", "NOT (0 = 1)");
    check(Spans, "pod_0=a", "observation_point != 's-app' AND pod = 'a'");
    check(
        Spans,
        "server=cart",
        "(observation_point != 'c-app' AND auto_service = 'cart' OR \
         observation_point = 'c-app' AND peer_service = 'cart')",
    );
}

#[test]
fn an_invalid_term_has_a_message_and_a_position() {
    let spaces = "write tag=value without spaces, or quote it to search for it";
    let comma = "expected one value; write 1.5 or 1500 without a comma";
    let quotes = "write tag=value or tag~text, and quote a value with double quotes";
    for (scope, text, message) in [
        (Requests, "=", spaces),
        (Requests, ">=", spaces),
        (
            Requests,
            "OR",
            "all terms must match; write tag=a,b for alternatives, or quote it to search for it",
        ),
        (Requests, "host=", "expected a value"),
        (Requests, "duration>1,5s", comma),
        (Requests, "duration<=1,000ms", comma),
        (Requests, "server!='cart'", quotes),
        (Requests, "server=“cart”", quotes),
        (Requests, "method==GET", quotes),
        (Requests, "method=~GET", quotes),
        (Requests, "duration>1x", "expected a duration such as 250ms"),
        (Requests, "size>big", "expected a size such as 10kB"),
        (Requests, "code>5xx", "expected a number, or = and a class such as 5xx"),
        (Requests, "status=odd", "expected one of ok, error, client error, server error, timeout, unknown"),
        (Requests, "level=warn", "does not apply to requests"),
        (Services, "span_name=a", "does not apply to requests"),
        (Spans, "body~a", "does not apply to spans"),
        (Logs, "code=500", "does not apply to logs"),
        (Logs, "client=a", "does not apply to logs"),
        (Logs, "level>fatal", "there is no such level"),
        (Logs, "customer=alice3", "there is no such tag; quote it to search for it"),
        (Spans, "endpoinx=/", "there is no such tag (did you mean endpoint?); quote it to search for it"),
        (Live, "host=web-1", "live requests lack this tag"),
    ] {
        let filter = format!("🛒  {text} b");
        let error = Filter::from_parameters(&filter, false, scope).unwrap_err();
        assert_eq!(error.to_string(), format!("{text}: {message} (line 1, column 4)"));
        assert_eq!(Filter::from_parameters(&filter, true, scope), Ok(Filter::parse("🛒 b", scope).unwrap()));
    }
}

#[test]
fn terms_tell_which_table_they_need() {
    for (text, expected) in [
        ("host=a domain=b method=GET port=80 k8s.label.app=a namespace=a shop /cart", (false, false)),
        ("client=a protocol=http", (false, true)),
        ("code>=500", (true, false)),
        ("status=error", (true, false)),
        ("attribute.a=b", (true, false)),
        ("rrt>5", (true, false)),
        ("duration>1s k8s.label.app_0=a", (true, true)),
    ] {
        let filter = Filter::parse(text, Services).unwrap();
        assert_eq!((filter.needs_request_log(), filter.has_client_tag()), expected, "{text}");
    }
}

#[test]
fn a_field_of_requests_is_compared_on_the_side_that_is_shown() {
    let names = ["service", "zone", "k8s.label.app", "client", "pod_1", "code", "attribute.a"];
    let exact = ["server", "az_1", "k8s.label.app_1", "client", "pod_1", "code", "attribute.a"];
    assert_eq!(names.map(|name| Requests.exact_name(name)), exact);
    assert_eq!(names.map(|name| Spans.exact_name(name)), names);
    let on_logs = |name: &str| Filter::parse(&format!("{name}=a"), Logs).unwrap().conditions();
    assert_eq!(on_logs("service"), ["(auto_service = 'a' OR app_service = 'a')"]);
    assert_eq!(on_logs(&Logs.exact_name("service")), ["auto_service = 'a'"]);
}

#[test]
fn a_completion_replaces_the_name_or_value_at_the_caret() {
    for (text, start, tag, typed) in [
        ("", 0, "", ""),
        ("a -ho", 3, "", "ho"),
        ("a service=", 10, "service", ""),
        ("service!=cart,ch", 14, "service", "ch"),
        ("endpoint=\"a, b", 9, "endpoint", "a, b"),
        ("host=a ", 7, "", ""),
    ] {
        let expected = syntax::Site { bytes: start..text.len(), tag, typed: typed.to_owned() };
        assert_eq!(site_at(text, text.len()), expected, "{text}");
    }
    assert_eq!(site_at("a host=b", 4), syntax::Site { bytes: 2..7, tag: "", typed: "host".to_owned() });
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn a_written_value_is_read_back(value in r#"[a =~'“",\\\n🛒-]{0,6}"#) {
        let filter = Filter::parse(&format!("curl {} -x", term("host", &value)), Requests).unwrap();
        prop_assert_eq!(filter.terms.len(), 3);
        prop_assert_eq!(&filter.terms[1].any[0].values, &[value]);
    }

    #[test]
    fn any_text_has_a_predicate_and_a_site(text in r#"(host|code|5xx|[ =~!<'",\\%*`🛒-]){0,10}"#) {
        filtered("spans", &Filter::parse_leniently(&text, Spans).0);
        for (caret, _) in text.char_indices() {
            prop_assert!(text.get(site_at(&text, caret).bytes).is_some());
        }
    }
}
