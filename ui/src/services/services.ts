/** The list of services, and what request figures say about a service's state. */

import type { State } from "../shared/api/conditions";
import type { Finding } from "../shared/api/diagnosis";
import { getPage } from "../shared/api/page";
import type { ResponseOf, Schema } from "../shared/api/types";
import { term, withoutTerm, withTerm } from "../shared/filter/filter";
import type { Time } from "../shared/state/url";

export type Service = Schema["ServiceSummary"];
export type Figures = Schema["RequestFigures"];

export const NO_REQUESTS: Figures = { requests: 0, rate: 0, client_errors: 0, server_errors: 0, timeouts: 0 };

export const loadServices = (time: Time, filter: string, signal: AbortSignal, limitScan = true) =>
  getPage<ResponseOf<"services">>("/v1/services", time, filter, signal, { limit_scan: limitScan });

/** The map's parameters for a service and its neighbors. They keep the filter, but no earlier focus. */
export const focusOn = (name: string, filter: string, earlier = "") => ({
  filter: withTerm(earlier ? withoutTerm(filter, term("service", earlier)) : filter, term("service", name)),
  focus: name,
  selected: name,
  group: "service",
});

/** Error margin of the percentiles: that of the histograms, or none if they come from single requests. */
export const latencyAccuracy = (loaded?: { is_latency_exact: boolean }) =>
  loaded?.is_latency_exact ? "" : "(± 9 %)";

const share = (count: number, { requests }: Figures) => count / Math.max(requests, 1);

export const clientErrors = (figures: Figures) => share(figures.client_errors, figures);
export const serverErrors = (figures: Figures) => share(figures.server_errors + figures.timeouts, figures);
/** The requests that failed for any reason. Every page that shows "Errors" means these. */
export const errorShare = (figures: Figures) =>
  share(figures.client_errors + figures.server_errors + figures.timeouts, figures);

/** Server errors weigh more than client errors: a request for a missing page is not a service failure. */
export function stateOf(figures: Figures): State {
  if (serverErrors(figures) >= 0.05) return "failing";
  return serverErrors(figures) >= 0.01 || errorShare(figures) >= 0.1 ? "errors" : "fine";
}

/** The findings whose cause or victim is one of these services. */
export function findingsAbout(findings: Finding[], services: { name: string }[]): Finding[] {
  const names = new Set(services.map(({ name }) => name));
  return findings.filter(({ service, affected }) => [service, ...affected].some((name) => names.has(name)));
}
