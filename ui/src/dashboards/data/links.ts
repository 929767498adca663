/** Where a dashboard's links lead. Only the UI's own pages and HTTP URLs are possible. */

import { pageAt } from "../../shared/page/pages";
import { inUrl, trusted, type Bindings } from "./interpolate";

export type Link = { path: string; parameters: Record<string, string> } | { url: string };

/** The bundled dashboards have UIDs that start like this, and continue with the name of their file. */
export const BUNDLED_PREFIX = "metaflow-";
/** In the bundled dashboards, the address of this UI. Only Grafana needs it. */
export const UI_VARIABLE = "metaflow_url";
/** The bundled dashboards that are pages of their own. */
export const PAGE_DASHBOARDS = ["databases", "queues", "dns", "network", "kubernetes", "hosts", "jvm"];
/** Separates the values of a variable in its URL parameter. */
export const SEPARATOR = "\n";

export function dashboardPath(uid: string): string {
  const page = PAGE_DASHBOARDS.find((name) => uid === BUNDLED_PREFIX + name);
  return page ? `/${page}` : `/dashboards/${encodeURIComponent(uid)}`;
}

export function linkOf(template: string, bindings: Bindings): Link | undefined {
  const text = inUrl(template, new Map(bindings).set("__url_time_range", trusted(""))).trim();
  if (/^https?:\/\//i.test(text)) return { url: text };
  const [, path, query] = /^(\/[a-z][^?#\\]*)(?:\?([^#]*))?/.exec(text) ?? [];
  if (!path || /\/(\.|%2e){1,2}(\/|$)/i.test(path)) return undefined;
  const parameters: Record<string, string> = {};
  for (const [name, value] of new URLSearchParams(query)) {
    // Every link keeps the time range anyway.
    if (["from", "to"].includes(name) && template.includes("${__from")) continue;
    parameters[name] = Object.hasOwn(parameters, name) ? parameters[name] + SEPARATOR + value : value;
  }
  const [, page = "", uid = ""] = path.split("/");
  if (page !== "d") return pageAt(page) && { path, parameters };
  const service = uid === `${BUNDLED_PREFIX}service` && parameters["var-service"];
  return service
    ? { path: `/service/${encodeURIComponent(service)}`, parameters: {} }
    : { path: dashboardPath(uid), parameters };
}
