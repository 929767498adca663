/** The component of each page in shared/page/pages.ts. */

import type { Component } from "svelte";

import Services from "../services/Services.svelte";
import type { Path } from "../shared/page/pages";

const bundled = () => import("../dashboards/BundledPage.svelte");

export const ROUTES: Record<Path, () => Promise<{ default: Component }>> = {
  // The landing page is bundled with the shell so that it renders immediately.
  services: () => Promise.resolve({ default: Services }),
  overview: () => import("../incidents/Overview.svelte"),
  incidents: () => import("../incidents/Incidents.svelte"),
  slos: () => import("../incidents/objectives/Objectives.svelte"),
  map: () => import("../map/Map.svelte"),
  service: () => import("../services/Service.svelte"),
  requests: () => import("../explorer/Explorer.svelte"),
  spans: () => import("../explorer/Explorer.svelte"),
  traceql: () => import("../explorer/languages/QueryPage.svelte"),
  trace: () => import("../traces/Trace.svelte"),
  errors: () => import("../errors/Errors.svelte"),
  logs: () => import("../explorer/Explorer.svelte"),
  logql: () => import("../explorer/languages/QueryPage.svelte"),
  explore: () => import("../metrics/Metrics.svelte"),
  hosts: () => import("../hosts/Hosts.svelte"),
  profiles: () => import("../profiles/Profiles.svelte"),
  alerts: () => import("../alerts/Alerts.svelte"),
  rule: () => import("../alerts/editor/RulePage.svelte"),
  dashboards: () => import("../dashboards/Dashboards.svelte"),
  panel: () => import("../dashboards/AddPanel.svelte"),
  databases: bundled,
  queues: bundled,
  dns: bundled,
  network: bundled,
  kubernetes: bundled,
  jvm: bundled,
  console: () => import("../console/Console.svelte"),
  "add-data": () => import("../cluster/AddData.svelte"),
  cluster: () => import("../cluster/Cluster.svelte"),
};
