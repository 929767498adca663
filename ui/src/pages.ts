/**
 * Page registry. To add a page, create a component in pages/, list it here, and add its path to
 * node/src/api/http/ui.rs so that the node serves it.
 */

import type { Component } from "svelte";

import type { Scope } from "./api/filter";
import Services from "./pages/Services.svelte";

export interface Page {
  /** First URL path segment. */
  path: string;
  name: string;
  /** Keyboard shortcut, pressed after `g`. */
  key?: string;
  /** For detail pages: the navigation entry that they belong to. */
  under?: string;
  /** The shared controls that the page uses. */
  uses: ("time" | "filter")[];
  /** What the filter applies to; by default, request metrics. */
  scope?: Scope;
  load: () => Promise<{ default: Component }>;
}

export const PAGES: Page[] = [
  {
    path: "services",
    name: "Services",
    key: "s",
    uses: ["time", "filter"],
    // The landing page is bundled with the shell so that it renders immediately.
    load: () => Promise.resolve({ default: Services }),
  },
  { path: "map", name: "Map", key: "m", uses: ["time", "filter"], load: () => import("./pages/Map.svelte") },
  {
    path: "service",
    name: "Service",
    under: "services",
    uses: ["time", "filter"],
    load: () => import("./pages/Service.svelte"),
  },
  {
    path: "requests",
    name: "Requests",
    key: "r",
    uses: ["time", "filter"],
    scope: "requests",
    load: () => import("./pages/Requests.svelte"),
  },
  {
    path: "trace",
    name: "Trace",
    under: "requests",
    uses: [],
    load: () => import("./pages/Trace.svelte"),
  },
  {
    path: "errors",
    name: "Errors",
    key: "e",
    uses: ["time", "filter"],
    scope: "requests",
    load: () => import("./pages/Errors.svelte"),
  },
  {
    path: "logs",
    name: "Logs",
    key: "l",
    uses: ["time", "filter"],
    scope: "logs",
    load: () => import("./pages/Logs.svelte"),
  },
  // The node serves its own metrics at /metrics.
  {
    path: "explore",
    name: "Metrics",
    key: "x",
    uses: ["time"],
    load: () => import("./pages/Metrics.svelte"),
  },
  { path: "hosts", name: "Hosts", key: "h", uses: ["time"], load: () => import("./pages/Hosts.svelte") },
  {
    path: "profiles",
    name: "Profiles",
    key: "p",
    uses: ["time"],
    load: () => import("./pages/Profiles.svelte"),
  },
  { path: "alerts", name: "Alerts", key: "a", uses: [], load: () => import("./pages/Alerts.svelte") },
  {
    path: "console",
    name: "SQL",
    key: "q",
    uses: [],
    load: () => import("./pages/Console.svelte"),
  },
  { path: "cluster", name: "Cluster", key: "c", uses: [], load: () => import("./pages/Cluster.svelte") },
];

/** Finds the page for a path; / maps to the service list. */
export const pageAt = (path: string) => PAGES.find((page) => page.path === (path || "services"));
