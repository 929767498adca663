/**
 * What each page and dashboard sends when it loads; see load-pages.js.
 *
 * The requests come from the functions that the pages call, and from deploy/grafana.
 * Only the list of calls per page is repeated here: when a page gets another, add it.
 */

import { readdirSync, readFileSync } from "node:fs";

import { namedHits, recentNamespaces } from "../src/app/search";
import { arrivals } from "../src/cluster/arrivals";
import { staleness } from "../src/cluster/staleness";
import { trusted } from "../src/dashboards/data/interpolate";
import { PAGE_DASHBOARDS, UI_VARIABLE } from "../src/dashboards/data/links";
import { sectionsOf, type Model } from "../src/dashboards/data/model";
import { runPanel } from "../src/dashboards/data/queries";
import { bindAll } from "../src/dashboards/data/variables";
import { loadExceptions, loadFailures } from "../src/errors/errors";
import { countedPart, loadFacets } from "../src/explorer/analysis/facets";
import { loadPage } from "../src/explorer/list/list";
import { loadOverview } from "../src/explorer/overview";
import { LOGS, REQUESTS, SPANS, type Selection } from "../src/explorer/signals";
import { hostCharts, processCharts, processes } from "../src/hosts/usage";
import { activeServices, incidents } from "../src/incidents/incidents";
import { loadMap } from "../src/map/map";
import { serviceHints } from "../src/profiles/profiles";
import * as service from "../src/services/service";
import { loadServices } from "../src/services/services";
import { names } from "../src/shared/api/catalog";
import { get, post } from "../src/shared/api/client";
import { changes, diagnose, formerCalls, healthForMap } from "../src/shared/api/diagnosis";
import { call, matrix, metrics } from "../src/shared/api/prometheus";
import { term } from "../src/shared/filter/filter";
import * as trace from "../src/traces/trace";

interface Time {
  last: number;
}
type Page = (time: Time) => Promise<unknown>;

/** What the pages about one thing look at. */
interface Subjects {
  service: string;
  traceId: string;
  logText: string;
  host: string;
  /** The tag whose values contain the service's name. */
  instanceTag: string;
  /** The label of log streams that has it. */
  streamLabel: string;
  /** For the pages `filter-*`. */
  filters: Record<"text" | "namespace" | "label" | "pod" | "map" | "failures", string>;
}

/** What a generated fleet has. */
export const fleetSubjects = (service: string, traceId: string, logText: string): Subjects => ({
  service,
  traceId,
  logText,
  host: "host-1",
  instanceTag: "pod",
  streamLabel: "app",
  filters: {
    text: "orders",
    namespace: "namespace=team-3",
    label: "k8s.label.team=team-3",
    pod: `pod~${service}-`,
    map: "zone=zone-1",
    failures: "code=5xx",
  },
});

interface Dashboard {
  templating: { list: { name: string; type: string; query: string; allValue?: string }[] };
  panels: {
    datasource: { type: string };
    maxDataPoints?: number;
    targets: {
      expr?: string;
      query?: string;
      instant?: boolean;
      exemplar?: boolean;
      limit?: number;
      interval?: "1m";
    }[];
  }[];
}

const DASHBOARDS = "../deploy/grafana/dashboards";
/** Grafana's defaults: a point per pixel of a panel, and the data source's scrape interval. */
const PANEL_POINTS = 1_000;
const SCRAPE_SECONDS = 15;
const STEPS = [15, 30, 60, 120, 300, 600, 900, 1_800, 3_600, 7_200, 10_800, 21_600, 43_200, 86_400];

const { signal } = new AbortController();
const now = () => Math.floor(Date.now() / 1_000);
/** Each viewer of a service's page asks for its changes once a minute. */
const minutes = new Set<string>();
function isNewMinute(viewer: string): boolean {
  const key = `${viewer} ${Math.floor(now() / 60)}`;
  return !minutes.has(key) && Boolean(minutes.add(key));
}
const rangeOf = ({ last }: Time) => ({ from: now() - last, to: now() });

/** Fails if a page that should show something is empty. */
async function filled<T>(result: Promise<T>, items: (result: T) => unknown[]): Promise<T> {
  if (!items(await result).length) throw new Error("the page is empty");
  return result;
}

const listed = (selection: Selection & { time: Time }, limit?: number) =>
  loadPage({ ...selection, columns: selection.signal.columns }, signal, limit);

function explorer(selection: Selection & { time: Time }): unknown[] {
  const overview = loadOverview(selection, rangeOf(selection.time), signal);
  const list = listed(selection);
  const facets = overview.then((it) => {
    const time = countedPart(it, it.range) ?? (it.part_seconds ? it.range : selection.time);
    return loadFacets({ ...selection, time }, selection.signal.facets, signal);
  });
  return [
    filled(overview, ({ totals }) => totals.filter(Boolean)),
    filled(facets, (it) => it.facets[0]!.values),
    filled(list, ({ entries }) => entries),
  ];
}

function uiPages(subjects: Subjects): Record<string, (time: Time) => unknown[]> {
  const { service: name, traceId, logText, host, instanceTag, streamLabel, filters } = subjects;
  const servicesPage = (filter: string) => (time: Time) => [
    filled(loadServices(time, filter, signal), ({ services }) => services),
    diagnose(time, signal).then((it) => formerCalls(it, ["down", "no_data"], filter, signal)),
  ];
  const mapPage = (filter: string) => (time: Time) => [
    healthForMap(time, filter, signal),
    filled(loadMap(time, filter, signal), ({ calls }) => calls),
  ];
  // From a link to the tab. A click on it sends only the tab's own requests.
  const servicePage = (tab: service.Tab) => (time: Time) => {
    const range = rangeOf(time);
    const details = (by: service.DetailKind) => service.loadDetails(name, time, "", signal, { by });
    const tabs: Record<service.Tab, () => unknown[]> = {
      endpoints: () => [details("endpoint")],
      instances: () => [
        details("instance"),
        ...processCharts({ service: name }, ["host", "pod", "process"], range).map(({ query }) =>
          matrix(query, range, signal, { stepMin: 30 }),
        ),
        serviceHints(name, range, signal),
      ],
      dependencies: () => [
        details("caller"),
        details("callee"),
        service.loadTraffic(name, time, "", signal, { as_clients: true }),
      ],
      network: () => [service.loadNetwork(name, time, "", signal)],
      logs: () => {
        const lines = listed({ signal: LOGS, time, filter: term("service", name) }, service.LOG_LINES);
        return [filled(lines, (it) => it.entries)];
      },
    };
    return [
      filled(service.loadTraffic(name, time, "", signal), ({ points }) =>
        points.filter(({ figures }) => figures.requests),
      ),
      filled(service.loadTags(name, time, "", signal), ({ tags }) => tags),
      ...tabs[tab](),
      diagnose(time, signal, name),
      isNewMinute(`${name} ${tab} ${time.last}`) && changes(name, time, now(), Date.now()),
    ];
  };
  return {
    services: servicesPage(""),
    "filter-text": servicesPage(filters.text),
    "filter-namespace": servicesPage(filters.namespace),
    "filter-label": servicesPage(filters.label),
    "filter-pod": servicesPage(filters.pod),
    "filter-no-namespace": servicesPage("-namespace=team-3"),
    "filter-no-endpoint": servicesPage("-endpoint=/health"),
    overview: (time) => [
      filled(activeServices(time, "", signal), ({ services }) => services),
      incidents(rangeOf(time), signal),
    ],
    slos: () => [filled(get<{ objectives: unknown[] }>("/v1/objectives"), (it) => it.objectives)],
    diagnosis: () => [get("/v1/diagnosis")],
    map: mapPage(""),
    "filter-map": mapPage(filters.map),
    service: servicePage("endpoints"),
    "service-instances": servicePage("instances"),
    "service-dependencies": servicePage("dependencies"),
    "service-network": servicePage("network"),
    "service-logs": servicePage("logs"),
    requests: (time) => explorer({ signal: REQUESTS, time, filter: "" }),
    "filter-requests": (time) => explorer({ signal: REQUESTS, time, filter: filters.namespace }),
    "filter-request-text": (time) => explorer({ signal: REQUESTS, time, filter: filters.text }),
    "filter-failures": (time) => explorer({ signal: REQUESTS, time, filter: filters.failures }),
    errors: (time) => [
      filled(loadFailures(time, "", signal), ({ groups }) => groups),
      filled(loadExceptions(time, "", signal), ({ groups }) => groups),
    ],
    host: (time) => [
      ...hostCharts(host, rangeOf(time)).map(({ query }) =>
        matrix(query, rangeOf(time), signal, { stepMin: 30 }),
      ),
      filled(processes(host, rangeOf(time), signal), ({ rows }) => rows),
    ],
    metrics: (time) => [filled(metrics(rangeOf(time), signal), (all) => all)],
    spans: (time) => explorer({ signal: SPANS, time, filter: "" }),
    logs: (time) => explorer({ signal: LOGS, time, filter: "" }),
    "log-search": (time) => explorer({ signal: LOGS, time, filter: logText }),
    // What Grafana's Explore sends for the lines and their volume.
    "log-streams": (time) => {
      const { from, to } = rangeOf(time);
      const [selector, step] = [`{${streamLabel}=~".*${name}"}`, `${Math.max(60, time.last / 120)}s`];
      return [selector, `sum by (detected_level) (count_over_time(${selector}[${step}]))`].map((query) => {
        const search = new URLSearchParams({ query, step, start: `${from}`, end: `${to}`, limit: "1000" });
        const found = get<{ data: { result: unknown[] } }>(`/loki/api/v1/query_range?${search}`);
        return filled(found, (it) => it.data.result);
      });
    },
    // Once per visit, and for each word that is typed.
    navigation: () => [recentNamespaces(signal), filled(namedHits(name, signal), ({ hits }) => hits)],
    completion: () =>
      [instanceTag, "auto_service"].map((tag) =>
        filled(names({ kind: "values", table: "requests", tag, typed: name }), (values) => values),
      ),
    "add-data": () => [arrivals(signal, 900)],
    "trace-search": (time) => {
      const { from, to } = rangeOf(time);
      const q = '{ span.tenant = "t7" && span.size > 1000 }';
      const search = new URLSearchParams({ q, start: `${Math.floor(from)}`, end: `${Math.ceil(to)}` });
      return [filled(get<{ traces: unknown[] }>(`/tempo/api/search?${search}`), (it) => it.traces)];
    },
    trace: (time) => {
      const found = post<trace.QueryResult>(trace.PATH, trace.traceRequest(traceId, rangeOf(time)));
      return [filled(found, (it) => trace.trace(it).hops)];
    },
  };
}

/** The queries of a dashboard's variables and panels. Grafana itself writes those of its service graph. */
function dashboard({ templating, panels }: Dashboard, name: string, time: Time): unknown[] {
  const { from, to } = rangeOf(time);
  const range = { start: `${from}`, end: `${to}` };
  const variables = templating.list.flatMap(({ type, query }) => {
    const [, selector, label] = (type === "query" && /^label_values\((.+), (\w+)\)$/.exec(query)) || [];
    return selector ? call(`label/${label}/values`, { "match[]": selector, ...range }) : [];
  });
  const targets = panels.flatMap(({ datasource: { type }, maxDataPoints = PANEL_POINTS, targets }) => {
    // A query's minimum step takes the place of the scrape interval.
    const scrape = targets[0]?.interval ? 60 : SCRAPE_SECONDS;
    const step = STEPS.find((step) => step >= scrape && time.last / step <= maxDataPoints) ?? STEPS.at(-1)!;
    const values: Record<string, string> = {
      ...Object.fromEntries(templating.list.map((it) => [it.name, it.allValue ?? name])),
      __range: `${time.last}s`,
      __interval: `${step}s`,
      __rate_interval: `${Math.max(step + scrape, 4 * scrape)}s`,
    };
    const aligned = { start: `${from - (from % step)}`, end: `${to - (to % step)}`, step: `${step}` };
    return targets.flatMap(({ expr, query: traceql, instant, exemplar, limit = 1_000 }): unknown[] => {
      const query = (expr ?? traceql)?.replace(/\$\{?(\w+)\}?/g, (_, variable: string) => values[variable]!);
      if (!query) return [];
      const search = (more: object) => new URLSearchParams({ ...range, limit: `${limit}`, ...more });
      if (type === "tempo") return [get(`/tempo/api/search?${search({ q: query })}`)];
      if (type === "loki") return [get(`/loki/api/v1/query_range?${search({ query })}`)];
      if (instant) return [call("query", { query, time: range.end })];
      return [
        call("query_range", { query, ...aligned }),
        exemplar && call("query_exemplars", { query, ...range }),
      ];
    });
  });
  return [...variables, ...targets];
}

/** A bundled dashboard as a page of the UI, with all panels of its open rows. */
async function bundledPage(model: Model, time: Time): Promise<void> {
  const context = { range: rangeOf(time), now: now(), bindings: new Map([[UI_VARIABLE, trusted("")]]) };
  const bindings = await bindAll(model.templating?.list ?? [], new Map(), context);
  const panels = sectionsOf(model).flatMap(({ row, panels }) => (row?.collapsed ? [] : panels));
  await settled(panels.map((panel) => runPanel(panel, { ...context, bindings })));
}

/** Waits for all requests, also after one has failed. */
async function settled(all: unknown[]): Promise<void> {
  await Promise.allSettled(all);
  await Promise.all(all);
}

export async function pages(subjects: Subjects): Promise<Record<string, Page>> {
  const all: Record<string, Page> = {};
  for (const [name, load] of Object.entries(uiPages(subjects))) {
    all[name] = (time) => settled([staleness(time.last, signal), ...load(time)]);
  }
  for (const file of readdirSync(DASHBOARDS).sort()) {
    const [name, text] = [file.replace(".json", ""), readFileSync(`${DASHBOARDS}/${file}`, "utf8")];
    if (PAGE_DASHBOARDS.includes(name)) {
      all[name] = (time) =>
        settled([staleness(time.last, signal), bundledPage(JSON.parse(text) as Model, time)]);
    } else {
      all[`grafana/${name}`] = (time) =>
        settled(dashboard(JSON.parse(text) as Dashboard, subjects.service, time));
    }
  }
  return all;
}
