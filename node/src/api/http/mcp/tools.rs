//! The MCP tools: their arguments, the request that each stands for, and what is kept of its response.

use metaflow_api::{
    common::PageRequest,
    endpoints as v1,
    explore::{ListRequest, RowSelection},
    query::TraceRequest,
};
use metaflow_wire::{ForwardRequest, ForwardResponse};
use rmcp::model::{self, JsonObject, ToolAnnotations};
use serde_json::Value;

use super::compact;

/// About 25,000 tokens, which is the most that common clients pass on.
const RESULT_BYTES_MAX: usize = 100_000;
/// Healthy services in a diagnosis, which lists the others first.
const HEALTHY_MAX: usize = 100;
const SERVICES_MAX: usize = 100;
const SINCE_DEFAULT: &str = "15m";
const LIMIT_DEFAULT: &str = "50";
/// Points per series in a range.
const STEPS: u32 = 30;

pub(super) struct Tool {
    pub(super) name: &'static str,
    description: &'static str,
    /// Names and descriptions. The first `required` of them must be given.
    arguments: &'static [(&'static str, &'static str)],
    required: usize,
    /// Paths are constants or end in a sanitized ID, so that no argument can lead to another endpoint.
    request: fn(&Arguments<'_>) -> ForwardRequest,
    /// Removes what an assistant has no use for.
    trim: fn(&mut Value),
}

struct Arguments<'a> {
    values: &'a JsonObject,
    /// The end of the time range, and its length.
    end: u32,
    seconds: u32,
}

const SINCE: (&str, &str) = ("since", "The length of the time range, such as 90s or 2h. Default: 15m");
const TIME: (&str, &str) =
    ("time", "The end of the time range, in Unix seconds or RFC 3339 UTC. Default: now");
const LIMIT: (&str, &str) = ("limit", "The maximum number of results. Default: 50");

pub(super) const TOOLS: &[Tool] = &[
    Tool {
        name: "diagnose",
        description: "Names the root causes of current problems with their evidence, and lists the health of \
            services, the worst first. No findings means that no service is worse than its past or its \
            objective.",
        arguments: &[("service", "Only this service and the findings that concern it"), TIME],
        required: 0,
        request: |it| get("/v1/diagnosis", &[("service", it.text("service")), ("time", it.end.to_string())]),
        trim: |body| {
            let mut healthy = 0;
            retain(&mut body["services"], |service| {
                healthy += usize::from(service["state"] == "healthy");
                healthy <= HEALTHY_MAX
            });
            body["healthy_services"] = healthy.into();
            if healthy > HEALTHY_MAX {
                add_note(body, format!("only {HEALTHY_MAX} of the healthy services are listed"));
            }
            body["findings"].as_array_mut().into_iter().flatten().for_each(remove_charts);
        },
    },
    Tool {
        name: "services",
        description: "Lists the 100 busiest services with their request rate per second, errors, latency \
            percentiles in microseconds and busiest callers.",
        arguments: &[
            ("filter", "Terms that must all match, such as: namespace=shop -protocol=dns cart"),
            SINCE,
            TIME,
        ],
        required: 0,
        request: |it| {
            let range = match it.text("time").is_empty() {
                true => vec![("last", it.seconds.to_string())],
                false => {
                    vec![("from", it.end.saturating_sub(it.seconds).to_string()), ("to", it.end.to_string())]
                }
            };
            get(v1::SERVICES.path, &[range, vec![("filter", it.text("filter"))]].concat())
        },
        trim: |body| {
            let mut count = 0;
            retain(&mut body["services"], |_| {
                count += 1;
                count <= SERVICES_MAX
            });
            if count > SERVICES_MAX {
                add_note(body, format!("only {SERVICES_MAX} of {count} services are listed; use filter"));
            }
            let services = body["services"].as_array_mut().into_iter().flatten();
            services.filter_map(Value::as_object_mut).for_each(|service| drop(service.remove("rates")));
        },
    },
    Tool {
        name: "incidents",
        description: "Lists past and open incidents with their causes and impact, and deployments; or, with \
            id, returns one with its evidence. Times are Unix seconds. In the unchecked periods, the \
            detector did not run.",
        arguments: &[
            ("id", "An incident's ID"),
            ("service", "Only those that concern this service"),
            ("since", "The length of the time range, such as 12h. Default: 1d"),
            TIME,
            LIMIT,
        ],
        required: 0,
        request: |it| {
            let id = it.text("id").replace(|letter: char| !letter.is_ascii_hexdigit() && letter != '-', "_");
            if !id.is_empty() {
                return get(&format!("{}/{id}", v1::INCIDENTS.path), &[]);
            }
            let seconds = if it.text("since").is_empty() { 86_400 } else { it.seconds };
            let (from, to) = (it.end.saturating_sub(seconds).to_string(), it.end.to_string());
            let (service, limit) = (it.text("service"), it.text_or(LIMIT.0, LIMIT_DEFAULT));
            get(v1::INCIDENTS.path, &[("service", service), ("from", from), ("to", to), ("limit", limit)])
        },
        trim: |body| body.get_mut("finding").into_iter().for_each(remove_charts),
    },
    Tool {
        name: "alerts",
        description: "Lists the alerting rules that have pending, firing or recently resolved alerts, or \
            that fail or lack their metrics, and the silences.",
        arguments: &[],
        required: 0,
        request: |_| get(v1::ALERTS.path, &[]),
        trim: |body| {
            retain(&mut body["rules"], |rule| {
                !rule["alerts"][0].is_null() || rule["error"] != "" || rule["health"] == "no_data"
            })
        },
    },
    Tool {
        name: "schema",
        description: "Lists the SQL tables, or the tags and metrics of one.",
        arguments: &[("table", "A table, such as application or requests")],
        required: 0,
        request: |it| match it.text("table") {
            table if table.is_empty() => sql("SHOW TABLES".to_owned()),
            table => sql(format!("DESCRIBE {table}")),
        },
        trim: compact::sql,
    },
    Tool {
        name: "sql",
        description: "Runs a ClickHouse-style SELECT. Always restrict time and use LIMIT. Tags ending in _0 \
            describe the client, and in _1 the server. Latencies are in microseconds. The table \
            requests lists each request once, and l7_flow_log once per observation; spans has the spans \
            that applications sent. Example: SELECT \
            auto_service, Sum(request), Sum(server_error), Percentile(rrt, 0.95) FROM application WHERE time \
            > now() - 300 GROUP BY auto_service LIMIT 20",
        arguments: &[("query", "The statement")],
        required: 1,
        request: |it| sql(it.text("query")),
        trim: compact::sql,
    },
    Tool {
        name: "promql",
        description: "Evaluates PromQL at one time or, with since, at 30 steps of a range. Example: sum by \
            (service) (rate(metaflow_requests_total[5m])). On metrics that were sent, tags have a prefix, \
            as in metaflow_service and metaflow_host.",
        arguments: &[("query", "The expression"), ("since", "The length of a range, such as 2h"), TIME],
        required: 1,
        request: |it| match it.text("since").is_empty() {
            true => {
                get("/prometheus/api/v1/query", &[("query", it.text("query")), ("time", it.end.to_string())])
            }
            false => it.range("/prometheus/api/v1/query_range", "query"),
        },
        trim: compact::table,
    },
    Tool {
        name: "metric_names",
        description: "Lists the names of the metrics that PromQL can query.",
        arguments: &[("selector", "Only those that match, such as {__name__=~\"node_.*\"}")],
        required: 0,
        request: |it| get("/prometheus/api/v1/label/__name__/values", &[("match[]", it.text("selector"))]),
        trim: |_| {},
    },
    Tool {
        name: "logs",
        description: "Returns the newest log lines that match a LogQL query, or evaluates a LogQL metric \
            query. Example: {service_name=\"checkout\"} |= \"timeout\"",
        arguments: &[("query", "The LogQL query"), SINCE, TIME, LIMIT],
        required: 1,
        request: |it| it.range("/loki/api/v1/query_range", "query"),
        trim: compact::table,
    },
    Tool {
        name: "requests",
        description: "Lists the newest requests that match a filter, each with the ID that the tool trace \
            takes. Durations are in microseconds.",
        arguments: &[
            ("filter", "Terms that must all match, such as: server=cart code=5xx duration>1s"),
            SINCE,
            TIME,
            LIMIT,
        ],
        required: 0,
        request: |it| {
            let page = PageRequest {
                from: Some(it.end.saturating_sub(it.seconds)),
                to: Some(it.end.saturating_add(1)),
                filter: it.text("filter"),
                ..PageRequest::default()
            };
            let list = ListRequest {
                selection: RowSelection { page, ..RowSelection::default() },
                fields: compact::REQUEST_FIELDS.map(str::to_owned).into(),
                limit: it.text(LIMIT.0).parse().or_else(|_| LIMIT_DEFAULT.parse()).ok(),
                ..ListRequest::default()
            };
            post(v1::EXPLORE_ROWS.path, &list)
        },
        trim: compact::requests,
    },
    Tool {
        name: "search_traces",
        description: "Finds traces by TraceQL. Example: {resource.service.name=\"cart\" && duration > 1s}",
        arguments: &[("query", "The TraceQL query"), SINCE, TIME, LIMIT],
        required: 1,
        request: |it| it.range("/tempo/api/search", "q"),
        trim: compact::table,
    },
    Tool {
        name: "trace",
        description: "Returns the spans of a trace, each after its parent. Durations are in microseconds.",
        arguments: &[
            ("id", "A trace ID, or the _id of a row in l7_flow_log"),
            ("since", "How far back to search. Default: 1h"),
            TIME,
        ],
        required: 1,
        request: |it| {
            let start = (!it.text("since").is_empty()).then(|| it.end.saturating_sub(it.seconds));
            let (time_start, time_end) = (start.map(u64::from), Some(it.end.into()));
            let body = TraceRequest { id: it.text("id"), trace_id: String::new(), time_start, time_end };
            post(v1::TRACE.path, &body)
        },
        trim: compact::trace,
    },
];

fn remove_charts(finding: &mut Value) {
    let evidence = finding["evidence"].as_array_mut().into_iter().flatten();
    evidence.filter_map(Value::as_object_mut).for_each(|it| drop(it.remove("chart")));
}

impl Tool {
    pub(super) fn describe(&self) -> model::Tool {
        let properties = self.arguments.iter().map(|(name, description)| {
            let kind = if *name == LIMIT.0 { "integer" } else { "string" };
            ((*name).to_owned(), Value::from_iter([("type", kind), ("description", *description)]))
        });
        let required = self.arguments.iter().take(self.required).map(|(name, _)| *name);
        let schema = JsonObject::from_iter([
            ("type".to_owned(), "object".into()),
            ("properties".to_owned(), properties.collect()),
            ("required".to_owned(), required.collect()),
            ("additionalProperties".to_owned(), false.into()),
        ]);
        let annotations = ToolAnnotations::new().read_only(true).open_world(false);
        model::Tool::new(self.name, self.description, schema).with_annotations(annotations)
    }

    pub(super) fn request(&self, values: &JsonObject, now: u32) -> Result<ForwardRequest, String> {
        let names: Vec<_> = self.arguments.iter().map(|(name, _)| *name).collect();
        if let Some(unknown) = values.keys().find(|name| !names.contains(&name.as_str())) {
            return Err(format!("unknown argument {unknown:?}; the arguments are: {}", names.join(", ")));
        }
        let mut arguments = Arguments { values, end: now, seconds: 0 };
        if let Some(missing) = names.iter().take(self.required).find(|name| arguments.text(name).is_empty()) {
            return Err(format!("the argument {missing} is missing"));
        }
        let since = metaflow_cli::parse_duration(&arguments.text_or("since", SINCE_DEFAULT));
        let since = since.map_err(|error| format!("since: {error}"))?;
        arguments.seconds = u32::try_from(since.as_secs()).unwrap_or(u32::MAX);
        arguments.end = parse_time(&arguments.text_or("time", &now.to_string()))?;
        Ok((self.request)(&arguments))
    }

    /// The text for the assistant.
    pub(super) fn result(&self, values: &JsonObject, response: &ForwardResponse) -> Result<String, String> {
        let body = serde_json::from_slice::<Value>(&response.body).ok().filter(Value::is_object);
        let mut body = match body {
            Some(body) if response.status < 300 => body,
            body => {
                let message =
                    body.as_ref().and_then(|it| it["DESCRIPTION"].as_str().or_else(|| it["error"].as_str()));
                let text = String::from_utf8_lossy(&response.body);
                return Err(message.unwrap_or_else(|| text.trim()).to_owned());
            }
        };
        // An empty diagnosis of a misspelled service would look healthy.
        let service = Arguments { values, end: 0, seconds: 0 }.text("service");
        let is_empty = body["services"][0].is_null() && body["findings"][0].is_null();
        if self.name == "diagnose" && !service.is_empty() && is_empty {
            return Err(format!(
                "no service {service:?} had requests in the last 30 minutes; diagnose without a service \
                 lists them"
            ));
        }
        if self.name == "trace" && body["DATA"]["tracing"][0].is_null() {
            let advice = body["partial"]["message"].as_str().unwrap_or("since widens it");
            return Err(format!("no trace has this ID in the time range; {advice}"));
        }
        let is_list =
            body["traces"].is_array() || body["rows"].is_array() || body["data"]["resultType"] == "streams";
        (self.trim)(&mut body);
        let limit = Arguments { values, end: 0, seconds: 0 }.text_or(LIMIT.0, LIMIT_DEFAULT);
        if is_list && body["values"].as_array().map(Vec::len) == limit.parse().ok() {
            add_note(&mut body, format!("these are the latest {limit}; there may be more (limit)"));
        }
        if response.status == 206 {
            body["partial"] = "some regions did not respond".into();
        }
        let text = body.to_string();
        if text.len() > RESULT_BYTES_MAX {
            let advice = "aggregate, filter, or lower the limit";
            return Err(format!(
                "the result has {} bytes, more than {RESULT_BYTES_MAX}: {advice}",
                text.len()
            ));
        }
        Ok(text)
    }
}

impl Arguments<'_> {
    /// Empty if the argument is missing.
    fn text(&self, name: &str) -> String {
        self.text_or(name, "")
    }

    fn text_or(&self, name: &str, default: &str) -> String {
        match self.values.get(name) {
            Some(Value::String(text)) if !text.is_empty() => text.clone(),
            None | Some(Value::Null | Value::String(_)) => default.to_owned(),
            Some(other) => other.to_string(),
        }
    }

    /// Prometheus', Loki's and Tempo's APIs agree in these parameters, except for the name of the query.
    fn range(&self, path: &str, query: &str) -> ForwardRequest {
        let parameters = [
            (query, self.text("query")),
            ("start", self.end.saturating_sub(self.seconds).to_string()),
            // Includes the current second.
            ("end", self.end.saturating_add(1).to_string()),
            ("step", self.seconds.div_ceil(STEPS).max(1).to_string()),
            ("limit", self.text_or("limit", LIMIT_DEFAULT)),
        ];
        get(path, &parameters)
    }
}

/// Leaves out empty parameters.
fn get(path: &str, parameters: &[(&str, String)]) -> ForwardRequest {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(parameters.iter().filter(|(_, value)| !value.is_empty()));
    let path = format!("{path}?{}", query.finish());
    ForwardRequest { method: "GET".to_owned(), path, ..ForwardRequest::default() }
}

fn post(path: &str, body: &impl serde::Serialize) -> ForwardRequest {
    ForwardRequest {
        method: "POST".to_owned(),
        path: path.to_owned(),
        content_type: "application/json".to_owned(),
        body: serde_json::to_vec(body).expect("it has only strings and numbers"),
        ..ForwardRequest::default()
    }
}

fn sql(statement: String) -> ForwardRequest {
    get(v1::QUERY_BY_URL.path, &[("sql", statement)])
}

fn parse_time(text: &str) -> Result<u32, String> {
    let date = || u32::try_from(metaflow_query::parse_time(text, None)? / 1_000_000).ok();
    let seconds = text.parse().ok().or_else(date);
    seconds.ok_or_else(|| format!("time: {text:?} is neither Unix seconds nor like 2026-01-02T03:04:05Z"))
}

fn add_note(body: &mut Value, note: String) {
    let earlier = body["notes"].as_array().cloned().unwrap_or_default();
    body["notes"] = earlier.into_iter().chain([note.into()]).collect();
}

fn retain(list: &mut Value, keep: impl FnMut(&Value) -> bool) {
    if let Some(list) = list.as_array_mut() {
        list.retain(keep);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::api::http::middleware::authorization::required_scope;
    use metaflow_api::admin::Scope;

    #[test]
    fn every_tool_needs_only_the_read_scope() {
        for tool in TOOLS {
            let value = |name| if matches!(name, "since" | "time") { "0" } else { "/../v1/tags?#" };
            for count in [tool.required, tool.arguments.len()] {
                let values =
                    tool.arguments[..count].iter().map(|(name, _)| ((*name).into(), value(*name).into()));
                let request = tool.request(&values.collect(), 1_700_000_000).unwrap();
                let uri: axum::http::Uri = request.path.parse().unwrap();
                assert!(!uri.path().contains("tags"), "{uri}");
                assert_eq!(required_scope(&request.method.parse().unwrap(), uri.path()), Some(Scope::Read));
            }
        }
    }

    #[test]
    fn mistakes_and_large_results_are_explained() {
        let logs = TOOLS.iter().find(|tool| tool.name == "logs").unwrap();
        let check = |values: Value| logs.request(values.as_object().unwrap(), 0).map(|request| request.path);
        assert_eq!(check(json!({})).unwrap_err(), "the argument query is missing");
        assert!(check(json!({ "q": "" })).unwrap_err().ends_with("are: query, since, time, limit"));
        assert!(check(json!({ "query": "a", "time": "noon" })).unwrap_err().starts_with("time: "));
        let path = check(json!({ "query": "a", "time": "1970-01-01T01:00:00Z", "limit": 3 })).unwrap();
        assert!(path.ends_with("?query=a&start=2700&end=3601&step=30&limit=3"), "{path}");
        let body = json!({ "warnings": ["x".repeat(RESULT_BYTES_MAX)] }).to_string().into_bytes();
        let response = ForwardResponse { status: 200, body, ..ForwardResponse::default() };
        assert!(logs.result(&JsonObject::new(), &response).unwrap_err().ends_with("lower the limit"));
    }

    #[test]
    fn a_list_that_is_cut_off_says_so() {
        let has_note = |name, limit: u32, body: Value| {
            let tool = TOOLS.iter().find(|tool| tool.name == name).unwrap();
            let response =
                ForwardResponse { status: 200, body: body.to_string().into(), ..Default::default() };
            tool.result(json!({ "limit": limit }).as_object().unwrap(), &response).unwrap().contains("notes")
        };
        let lines = json!([{ "stream": {}, "values": [["1", "a"], ["2", "b"]] }]);
        let logs = json!({ "data": { "resultType": "streams", "result": lines } });
        let traces = json!({ "traces": [{ "traceID": "a" }, { "traceID": "b" }] });
        for (name, body) in [("logs", logs), ("search_traces", traces)] {
            assert_eq!([2, 3].map(|limit| has_note(name, limit, body.clone())), [true, false], "{name}");
        }
        let services = vec![json!({ "state": "healthy" }); HEALTHY_MAX + 1];
        assert!(has_note("diagnose", 0, json!({ "findings": [], "services": services })));
    }

    #[test]
    fn diagnosing_an_unknown_service_is_an_error() {
        let diagnose = TOOLS.iter().find(|tool| tool.name == "diagnose").unwrap();
        let check = |values: Value, services: Value| {
            let body = json!({ "findings": [], "services": services }).to_string().into_bytes();
            let response = ForwardResponse { status: 200, body, ..ForwardResponse::default() };
            diagnose.result(values.as_object().unwrap(), &response)
        };
        let error = check(json!({ "service": "billing" }), json!([])).unwrap_err();
        assert!(error.starts_with("no service \"billing\" had requests"), "{error}");
        check(json!({ "service": "cart" }), json!([{ "service": "cart" }])).unwrap();
        check(json!({}), json!([])).unwrap();
    }
}
