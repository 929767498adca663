/** The pages and the shared controls that each uses. app/routes.ts has their components. */

import type { Scope } from "../filter/filter";

export interface Page<P = string> {
  /** First URL path segment. */
  path: P;
  name: string;
  /** Keyboard shortcut, pressed after `g`. */
  key?: string;
  /** For detail pages: the navigation entry that they belong to. */
  under?: string;
  /** The shared controls that the page uses. */
  uses: ("time" | "filter")[];
  /** What the filter applies to; by default, request metrics. */
  scope?: Scope;
}

const LIST = [
  { path: "services", name: "Services", key: "s", uses: ["time", "filter"] },
  { path: "map", name: "Map", key: "m", uses: ["time", "filter"] },
  { path: "service", name: "Service", under: "services", uses: ["time", "filter"] },
  { path: "requests", name: "Requests", key: "r", uses: ["time", "filter"], scope: "requests" },
  { path: "trace", name: "Trace", under: "requests", uses: [] },
  { path: "errors", name: "Errors", key: "e", uses: ["time", "filter"], scope: "requests" },
  { path: "logs", name: "Logs", key: "l", uses: ["time", "filter"], scope: "logs" },
  // The node serves its own metrics at /metrics.
  { path: "explore", name: "Metrics", key: "x", uses: ["time"] },
  { path: "hosts", name: "Hosts", key: "h", uses: ["time"] },
  { path: "profiles", name: "Profiles", key: "p", uses: ["time"] },
  { path: "alerts", name: "Alerts", key: "a", uses: [] },
  { path: "console", name: "SQL", key: "q", uses: [] },
  { path: "cluster", name: "Cluster", key: "c", uses: [] },
] as const satisfies Page[];

export type Path = (typeof LIST)[number]["path"];
export const PAGES: Page<Path>[] = LIST;

/** Finds the page for a path; / maps to the service list. */
export const pageAt = (path: string) => PAGES.find((page) => page.path === (path || "services"));
