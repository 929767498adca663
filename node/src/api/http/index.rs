//! A human-readable index of the HTTP API, served at `/v1/`, and at `/` if the node was built without the UI.

/// Each endpoint's example path and description.
const ENDPOINTS: &[(&str, &str)] = &[
    (
        "/v1/query/",
        "SQL query: POST a form with <code>db</code> and <code>sql</code>, or GET with the same parameters",
    ),
    (
        "/v1/stats/querier/L7FlowTracing",
        "the trace for a <code>trace_id</code> or a row (<code>_id</code>) as a tree: POST JSON with \
         <code>time_start</code> and <code>time_end</code> in seconds",
    ),
    (
        "/api/traces/TRACE_ID",
        "a trace as OTLP JSON, compatible with Tempo; <code>start</code>, <code>end</code>",
    ),
    (
        "/v1/profile/ProfileTracing",
        "the profile of a process (<code>app_service</code>) as a call tree: POST JSON with \
         <code>profile_event_type</code> (<code>on-cpu</code>, <code>off-cpu</code>), \
         <code>time_start</code>, <code>time_end</code>",
    ),
    (
        "/v1/profile/folded?app_service=nginx",
        "a profile as folded stacks for flame graph tools; <code>profile_event_type</code>, \
         <code>start</code>, <code>end</code>",
    ),
    ("/loki/api/v1/labels", "logs by LogQL, compatible with Loki"),
    ("/tempo/api/search", "traces by TraceQL (<code>q</code>), compatible with Tempo"),
    ("/v1/top?seconds=60", "request rates, errors and latencies of the active services"),
    (
        "/v1/services",
        "services with their callers; <code>last</code> or <code>from</code> and <code>to</code>, \
         <code>filter</code>",
    ),
    ("/v1/map", "the calls between services; the same, and <code>group</code>"),
    (
        "/v1/diagnosis",
        "the health of services and the causes of their problems; <code>service</code>, <code>time</code>",
    ),
    (
        "/v1/changes",
        "deployments, restarts, signals and OOM kills; <code>service</code>, <code>from</code>, \
         <code>to</code>",
    ),
    ("/v1/incidents", "the last day's incidents; <code>service</code>, <code>from</code>, <code>to</code>"),
    ("/v1/objectives", "service level objectives and their error budgets"),
    ("/v1/alert-history", "when alerts fired and resolved; <code>from</code>, <code>to</code>"),
    ("/v1/openapi.json", "the OpenAPI description of this API"),
    ("/v1/agents", "agents known to this node"),
    ("/v1/cluster/agents", "all agents in the cluster"),
    ("/v1/agent-groups", "agent groups and their settings"),
    ("/v1/plugins", "the plugins of agent groups"),
    ("/v1/tags", "static host tags and services"),
    ("/v1/alerts", "alerting rules with their alerts, silences and receivers"),
    ("/v1/dashboards", "the stored dashboards"),
    ("/v1/views", "the saved views of the UI's pages"),
    ("/mcp", "read-only tools for assistants: POST messages of the Model Context Protocol"),
    ("/v1/observe", "live requests from the whole cluster, one JSON object per line"),
    ("/v1/tokens", "the cluster's tokens, without their secrets"),
    ("/v1/session", "who you are logged in as"),
    ("/v1/queries", "the running and queued queries"),
    ("/v1/audit", "who made administrative changes; <code>limit</code>"),
    ("/v1/cluster/members", "the cluster's nodes, as seen by this node"),
    ("/v1/status", "this node's status"),
    ("/v1/shard?agent=1", "why an agent (ID, host name or machine ID) is assigned to its node"),
    (
        "/v1/balance",
        "how evenly the load is distributed; with <code>without=n2</code> or <code>with=WEIGHT</code> \
         (<code>region</code>, <code>zone</code>), what would move",
    ),
    ("/v1/dictionary/stats", "tag values by kind and node, and ID range usage"),
    ("/v1/dictionary/lookup?kind=process&amp;name=nginx", "a tag value's IDs and the nodes that hold it"),
    (
        "/v1/dictionary/resolve?kind=process&amp;id=4194305",
        "an ID's tag value on each node and in ClickHouse",
    ),
    (
        "/v1/dictionary/verify",
        "compares the dictionary between nodes and with ClickHouse, and checks the IDs in rows from the last \
         <code>hours</code>",
    ),
    ("/v1/wal", "each node's write-ahead log"),
    ("/v1/ingest/trace?agent=1&amp;seq=1:1", "where a batch is now"),
    ("/v1/doctor", "diagnostics for each node, its machine and its store, with advice"),
    (
        "/v1/events",
        "recent events by node; <code>kind</code>, <code>limit</code>, <code>after</code> (a cursor from \
         <code>next</code>: <code>1:17,2:5</code>)",
    ),
    ("/v1/logs", "each node's recent log output; <code>limit</code>"),
    ("/v1/settings", "each node's configuration, without secrets"),
    ("/v1/metrics", "each node's metrics, as text in JSON"),
    ("/metrics", "this node's metrics, for Prometheus"),
    ("/health/live", "200 while the process is running"),
    ("/health/ready", "200 when the node accepts rows and serves queries"),
];

/// A hint for users who expected the UI.
const NO_UI: &str = "<p>This node was built without the UI. To get it, run <code>./dev install</code> in a \
     clone of MetaFlow's repository, or install the <code>metaflow-node</code> package.</p>\n";

pub(super) fn list() -> String {
    let list: String = ENDPOINTS
        .iter()
        .map(|(path, what)| format!("<dt><a href=\"{path}\">{path}</a></dt><dd>{what}</dd>\n"))
        .collect();
    let no_page = if super::ui::is_embedded() { "" } else { NO_UI };
    format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>MetaFlow</title>\n\
         <style>body{{font:16px/1.5 sans-serif;max-width:44em;margin:3em \
         auto}}dd{{margin-bottom:.5em}}</style>\n\
         <h1>MetaFlow {}</h1>\n{no_page}<dl>\n{list}</dl>\n\
         <pre>curl -d db=flow_metrics --data-urlencode 'sql=SHOW TABLES' \
         http://HOST:PORT/v1/query/</pre>\n</html>\n",
        env!("CARGO_PKG_VERSION")
    )
}
