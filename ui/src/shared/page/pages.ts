/**
 * The pages and the shared controls that each uses. app/routes.ts has their components, and app/navigation.ts
 * their places in the side bar.
 */

import type { Scope } from "../filter/filter";

export interface Page<P = string> {
  /** First URL path segment. */
  path: P;
  name: string;
  /** For detail pages: the navigation entry that they belong to. */
  under?: string;
  /**
   * The shared controls that the page uses. The environment and namespace selector is part of `view.filter`;
   * a page without a filter lists "selector" if it applies `view.selector`.
   */
  uses: ("time" | "filter" | "selector")[];
  /** What the filter applies to; by default, request metrics. */
  scope?: Scope;
}

const LIST = [
  { path: "overview", name: "Overview", uses: ["time", "filter"] },
  { path: "incidents", name: "Incidents", uses: ["time"] },
  { path: "slos", name: "SLOs", uses: [] },
  { path: "services", name: "Services", uses: ["time", "filter"] },
  { path: "map", name: "Map", uses: ["time", "filter"] },
  { path: "service", name: "Service", under: "services", uses: ["time", "filter"] },
  { path: "requests", name: "Requests", uses: ["time", "filter"], scope: "requests" },
  { path: "spans", name: "Spans", uses: ["time", "filter"], scope: "spans" },
  { path: "traceql", name: "TraceQL", under: "spans", uses: ["time", "selector"], scope: "spans" },
  { path: "trace", name: "Trace", under: "requests", uses: [] },
  { path: "errors", name: "Errors", uses: ["time", "filter"], scope: "requests" },
  { path: "logs", name: "Logs", uses: ["time", "filter"], scope: "logs" },
  { path: "logql", name: "LogQL", under: "logs", uses: ["time", "selector"], scope: "logs" },
  // The node serves its own metrics at /metrics.
  { path: "explore", name: "Metrics", uses: ["time"] },
  { path: "hosts", name: "Hosts", uses: ["time"] },
  { path: "profiles", name: "Profiles", uses: ["time", "selector"] },
  { path: "alerts", name: "Alerts", uses: [] },
  { path: "rule", name: "Rule", under: "alerts", uses: ["time"] },
  { path: "dashboards", name: "Dashboards", uses: ["time"] },
  { path: "panel", name: "Add to dashboard", under: "dashboards", uses: ["time"] },
  { path: "databases", name: "Databases", uses: ["time", "selector"] },
  { path: "queues", name: "Queues", uses: ["time", "selector"] },
  { path: "dns", name: "DNS", uses: ["time"] },
  { path: "network", name: "Network", uses: ["time"] },
  { path: "kubernetes", name: "Kubernetes", uses: ["time", "selector"] },
  { path: "jvm", name: "JVM", uses: ["time", "selector"] },
  { path: "console", name: "SQL", uses: [] },
  { path: "add-data", name: "Add data", uses: [] },
  { path: "cluster", name: "Cluster", uses: [] },
] as const satisfies Page[];

export type Path = (typeof LIST)[number]["path"];
export const PAGES: Page<Path>[] = LIST;

/** Finds the page for a path; / maps to the service list. */
export const pageAt = (path: string) => PAGES.find((page) => page.path === (path || "services"));
