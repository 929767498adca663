/** Alerting rules, alerts, silences and receivers, as /v1/alerts returns them. Times are in Unix seconds. */

import { get } from "../shared/api/client";

type Labels = Record<string, string>;

export interface Alert {
  state: "firing" | "pending" | "resolved";
  labels: Labels;
  annotations: Labels;
  value: string;
  active_at: number;
  fired_at: number | null;
  resolved_at: number | null;
  silenced_by: number | null;
}

export interface Rule {
  id: string;
  group: string;
  name: string;
  language: "promql" | "sql" | "check";
  query: string;
  interval_seconds: number;
  for_seconds: number;
  health: "unknown" | "ok" | "failing" | "disabled";
  error: string;
  warnings: string[];
  node: string;
  evaluated_at: number | null;
  evaluation_ms: number;
  alerts: Alert[];
}

export interface Alerting {
  rules: Rule[];
  silences: { id: number; matchers: string; ends_at: number; comment: string }[];
  receivers: { name: string; kind: string; matchers: string; attempted_at: number | null; error: string }[];
  notes: string[];
}

export async function alerting(signal: AbortSignal): Promise<Alerting> {
  const body = await get<Alerting & { missing: { name: string }[] }>("/v1/alerts", signal);
  return { ...body, notes: body.missing.map(({ name }) => `node ${name} did not report on its rules`) };
}

/** When an alert entered its state. */
export const since = (alert: Alert) => alert.resolved_at ?? alert.fired_at ?? alert.active_at;

/** All alerts with their rules: what needs attention first, and then the newest. */
export function ranked(rules: Rule[]): { rule: Rule; alert: Alert }[] {
  const rank = ({ state, silenced_by, labels }: Alert) =>
    ["firing", "pending", "resolved"].indexOf(state) * 4 +
    Number(silenced_by !== null) * 2 +
    Number(labels.severity !== "critical");
  return rules
    .flatMap((rule) => rule.alerts.map((alert) => ({ rule, alert })))
    .sort((a, b) => rank(a.alert) - rank(b.alert) || since(b.alert) - since(a.alert));
}

/** PromQL matchers for exactly these labels. */
export function matchersFor(labels: Labels): string {
  const name = (text: string) => (/^[a-z_]\w*$/i.test(text) ? text : JSON.stringify(text));
  return Object.entries(labels)
    .map(([label, value]) => `${name(label)}=${JSON.stringify(value)}`)
    .join(", ");
}
