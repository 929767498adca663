/** Runs every query of deploy/grafana, and those of Grafana's service graph, as Grafana would send them. */

import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { before, describe, test } from "node:test";

import { parse } from "yaml";

import { eventually, request, sendLogs, sql, url } from "./node.js";

const directory = new URL("../../../deploy/grafana/", import.meta.url);
const read = (name) => readFileSync(new URL(name, directory), "utf8");
const dashboards = readdirSync(new URL("dashboards", directory)).map((it) =>
  JSON.parse(read(`dashboards/${it}`)),
);

/** Expands variables as Grafana's provisioning does. */
const environment = { METAFLOW_URL: url, METAFLOW_TOKEN: "" };
const expand = (text) => text.replace(/\$\$|\$\{(\w+)\}/g, (_, name) => (name ? environment[name] : "$"));
const sources = ["datasources.yaml", "plugin.yaml"].flatMap((name) => parse(expand(read(name))).datasources);

const RANGE_SECONDS = 3_600;
const STEP_SECONDS = 15;
const BUILT_IN = { __range: `${RANGE_SECONDS}s`, __interval: `${STEP_SECONDS}s`, __rate_interval: "1m" };
const now = () => Math.floor(Date.now() / 1_000);

/** Panels that show trouble, which the demo does not cause. Their values may be zero. */
const QUIET = new Set([
  "TCP",
  "Retransmitted",
  "Load",
  "Disk I/O",
  "Network",
  "OOM kills",
  "Handshake timeouts",
  "Resets",
  "Zero windows",
  "Internal failures",
  "WAL backlog",
  "Failed inserts and throttling",
  "Rows rejected",
]);
/** What the demo lacks, or a host may lack. These queries must only be valid. */
const WITHOUT_DATA =
  /^MetaFlow \/ (Queues|DNS|Kubernetes|JVM|Network: Zones|Hosts: (Disk I\/O|Network|File systems))\b/;
/** The largest plausible values by unit. */
const LIMITS = { percentunit: 1, s: 30, reqps: 1e4, cps: 1e5, binBps: 1e9, Bps: 1e11 };

function sourceOf(uid) {
  const source = sources.find((source) => source.uid === uid);
  assert.ok(source, `${uid} is not provisioned`);
  return source;
}

async function prometheus(endpoint, parameters) {
  const path = `${sourceOf("metaflow-prometheus").url.slice(url.length)}/api/v1/${endpoint}`;
  const { data, warnings } = JSON.parse(await request(path, new URLSearchParams(parameters)));
  assert.equal(warnings, undefined);
  return data;
}

const instant = async (query, time = now()) => (await prometheus("query", { query, time })).result;

function range() {
  const end = now() - (now() % STEP_SECONDS);
  return { start: end - RANGE_SECONDS, end };
}

/** Stands in for a Prometheus that scrapes the node and writes to it. */
async function scrape() {
  const lines = (await request("/metrics")).split("\n").flatMap((line) => {
    const [, name, labels = "", value] = /^metaflow_(\w+)(?:\{(.*)\})? (\S+)$/.exec(line) ?? [];
    const tags = labels
      .replace(/\w+="",?/g, "")
      .replaceAll('"', "")
      .replaceAll(" ", "\\ ");
    return name ? `${["metaflow,instance=node-1", ...tags.split(",").filter(Boolean)]} ${name}=${value}` : [];
  });
  await request("/api/v2/write", lines.join("\n"));
}

before(() =>
  eventually(async () => {
    const { end } = range();
    for (const query of [
      'rate(metaflow_request_errors_total{service="nginx", reason="server_error"}[1h]) > 0',
      "rate(metaflow_network_handshake_seconds_count[1h]) > 0",
      "rate(metaflow_receiver_items_total[1h]) > 0",
      "rate(metaflow_ingest_rows_total[1h]) > 0",
      "rate(metaflow_queries_total[1h]) > 0",
      "irate(system_cpu_time_seconds_total[5m]) > 0",
    ]) {
      await scrape();
      await sql("SELECT 1");
      assert.notDeepEqual(await instant(query, end), [], query);
    }
  }),
);

/** The unit of a panel's query. In a table, it is that of the column that the query becomes. */
function unitOf({ fieldConfig, transformations }, { refId }) {
  const column = transformations?.at(-1).options.renameByName[`Value #${refId}`];
  const properties = fieldConfig?.overrides?.find(({ matcher }) => matcher.options === column)?.properties;
  return properties?.find(({ id }) => id === "unit")?.value ?? fieldConfig?.defaults.unit;
}

/** The checks of a panel's query, by the type of its data source. */
const CHECKS = {
  async prometheus(panel, target, fill, dashboard) {
    const query = fill(target.expr);
    const series = target.instant
      ? await instant(query)
      : (await prometheus("query_range", { query, ...range(), step: STEP_SECONDS })).result;
    // Ratios and quantiles are NaN while there is no traffic.
    const points = series.flatMap((it) => it.values ?? [it.value]).filter(([, value]) => value !== "NaN");
    const values = points.map(([, value]) => Number(value));
    const column = panel.transformations?.at(-1).options.renameByName[`Value #${target.refId}`];
    if ([panel.title, column].some((name) => WITHOUT_DATA.test(`${dashboard}: ${name}`))) return;
    assert.ok(values.length, `no values: ${query}`);
    const limit = LIMITS[unitOf(panel, target)] ?? Number.MAX_VALUE;
    assert.deepEqual(
      values.filter((value) => !(value >= 0 && value <= limit)),
      [],
      query,
    );
    const isQuiet =
      QUIET.has(column ?? panel.title) || (panel.title === "Dependencies" && column === "Failed");
    assert.ok(isQuiet || values.some(Boolean), `only zeros: ${query}`);
    for (const [, label] of target.legendFormat?.matchAll(/{{(\w+)}}/g) ?? []) {
      assert.ok(
        series.some(({ metric }) => metric[label]),
        `no label ${label}: ${query}`,
      );
    }
    if (target.exemplar) await checkExemplars(query);
  },

  async tempo(_, { queryType, query, limit }, fill) {
    const { url: base, jsonData } = sourceOf("metaflow-tempo");
    // Grafana reads the graph from Prometheus, with the queries that are tested below.
    if (queryType === "serviceMap") {
      return assert.equal(sourceOf(jsonData.serviceMap.datasourceUid).type, "prometheus");
    }
    const get = async (path) => JSON.parse(await request(`${base.slice(url.length)}/api/${path}`));
    const { traces } = await get(`search?${new URLSearchParams({ q: fill(query), limit, ...range() })}`);
    assert.ok(traces.length && traces.every(({ rootTraceName }) => /broken|missing/.test(rootTraceName)));

    // Follows the link from the service's span to its logs.
    const { trace } = await get(`v2/traces/${traces[0].traceID}`);
    const link = jsonData.tracesToLogsV2;
    const attributes = trace.resourceSpans.flatMap(({ resource }) => resource.attributes);
    assert.ok(attributes.some((it) => it.key === link.tags[0].key && it.value.stringValue === "nginx"));
    await checkLogs(link.datasourceUid, link.query.replace("${__tags}", `${link.tags[0].value}="nginx"`));
  },

  async "metaflow-datasource"({ title }, target, fill, dashboard) {
    const rows = await sql(fill(target.sql));
    assert.ok(rows.length || WITHOUT_DATA.test(`${dashboard}: ${title}`), `no rows: ${target.sql}`);
  },

  loki: (panel, { expr }, fill) => checkLogs(panel.datasource.uid, fill(expr)),
};

async function checkLogs(uid, query) {
  await sendLogs({ service: "nginx" }, "reloaded");
  const path = `${sourceOf(uid).url.slice(url.length)}/loki/api/v1/query_range`;
  await eventually(async () => {
    const { data } = JSON.parse(await request(`${path}?${new URLSearchParams({ query })}`));
    assert.equal(data.result[0].values[0][1], "reloaded");
  });
}

async function checkExemplars(query) {
  const found = await prometheus("query_exemplars", { query, ...range() });
  assert.deepEqual([...new Set(found.map(({ seriesLabels }) => seriesLabels.service))], ["nginx"]);
  const [{ labels, value }] = found[0].exemplars;
  const { DATA } = JSON.parse(
    await request("/v1/stats/querier/L7FlowTracing", JSON.stringify({ _id: labels.row_id }), {
      "Content-Type": "application/json",
    }),
  );
  assert.ok(DATA.tracing.some(({ _id }) => _id === labels.row_id));
  const [[latency]] = await sql(`SELECT rrt FROM l7_flow_log WHERE _id = '${labels.row_id}'`);
  assert.equal(Number(value), latency / 1e6);
}

for (const { title, templating, panels } of dashboards) {
  describe(title, { concurrency: 3 }, () => {
    const initial = templating.list.map((it) => [it.name, it.allValue ?? it.current?.value ?? "nginx"]);
    const macros = {
      __timeFilter: `time > now() - ${RANGE_SECONDS}`,
      __timeGroup: "time(time, 60, 1, null)",
      __timeFrom: `(now() - ${RANGE_SECONDS})`,
      __timeTo: "now()",
    };
    const variables = { ...BUILT_IN, ...macros, ...Object.fromEntries(initial), seconds: 900 };
    const fill = (text) =>
      text.replace(/\$\{?(\w+)(?::raw)?\}?/g, (_, name) => variables[name] ?? assert.fail(name));

    for (const { name, query } of templating.list.filter(({ type }) => type === "query")) {
      test(`$${name}`, async () => {
        if (query.startsWith("SELECT")) return void (await sql(fill(query)));
        const [, selector, label] = /^label_values\((.+), (\w+)\)$/.exec(query);
        const values = await prometheus(`label/${label}/values`, { "match[]": fill(selector), ...range() });
        // The demo has no Kubernetes.
        assert.ok(values.length || label === "pod_ns" || WITHOUT_DATA.test(title));
        assert.ok(name !== "service" || WITHOUT_DATA.test(title) || values.includes("nginx"), `${values}`);
      });
    }
    for (const panel of panels.flatMap((it) => it.panels ?? it)) {
      test(panel.title, async () => {
        const { type } = sourceOf(fill(panel.datasource.uid));
        assert.equal(type, panel.datasource.type);
        for (const target of panel.targets) await CHECKS[type](panel, target, fill, title);
      });
    }
  });
}

test("data sources link to each other", () => {
  for (const [, uid] of JSON.stringify(sources).matchAll(/"datasourceUid":"(.*?)"/g)) sourceOf(uid);
});

test("links lead to dashboards that have the variable", () => {
  const links = [...JSON.stringify(dashboards).matchAll(/"\/d\/([\w-]+)\?var-(\w+)=/g)];
  assert.ok(links.length);
  for (const [, uid, name] of links) {
    assert.ok(dashboards.find((it) => it.uid === uid).templating.list.some((it) => it.name === name));
  }
});

test("the service graph has the same requests as SQL", async () => {
  // Early enough for all requests until then to be stored.
  const [[latest]] = await sql("SELECT max(time) FROM application.1s WHERE auto_service = 'nginx'");
  const end = latest - 10;
  // So long a rate starts at a whole minute.
  const seconds = RANGE_SECONDS + (end % 60);
  const where = `time >= ${end - seconds} AND time < ${end} AND auto_service_1 = 'nginx'`;
  const expected = await sql(`SELECT auto_service_0, Sum(request), Sum(server_error) + Sum(timeout)
    FROM application_map.1s WHERE ${where} GROUP BY 1 ORDER BY 1`);
  assert.ok(["curl", "nginx"].every((name) => expected.some(([client]) => client === name)));
  for (const suffix of ["total", "failed_total", "server_seconds_sum", "server_seconds_bucket"]) {
    const metric = `traces_service_graph_request_${suffix}`;
    const edges = await instant(`sum by (client, server) (rate(${metric}[${RANGE_SECONDS}s]))`, end);
    for (const [client, total, failed] of expected) {
      const { value } = edges.find(({ metric }) => metric.client === client && metric.server === "nginx");
      const count = { total, failed_total: failed }[suffix];
      assert.ok(count === undefined ? value[1] > 0 : Math.round(value[1] * seconds) === count, metric);
    }
    assert.notDeepEqual(await instant(`group by (client, connection_type, server) (${metric})`, end), []);
  }
});

test("the service graph's table has rates, errors and latencies by endpoint", async () => {
  const calls = (more) => `traces_spanmetrics_calls_total{span_kind="SPAN_KIND_SERVER"${more}}`;
  const failed = calls(', status_code="STATUS_CODE_ERROR", service="nginx"');
  assert.equal((await instant(`topk(5, sum(rate(${calls("")}[1h])) by (span_name))`)).length, 5);
  const errors = await instant(`sum(rate(${failed}[1h])) by (span_name) > 0`);
  assert.deepEqual(
    errors.map(({ metric }) => metric.span_name),
    ["/broken"],
  );
  const buckets = 'traces_spanmetrics_latency_bucket{span_name=~"/broken", span_kind="SPAN_KIND_SERVER"}';
  const [{ value }] = await instant(`histogram_quantile(.9, sum(rate(${buckets}[1h])) by (le))`);
  assert.ok(value[1] > 0 && value[1] < LIMITS.s, value[1]);
});
