/** Alerting rules, alerts, silences and receivers, as /v1/alerts returns them. Times are in Unix seconds. */

import { get } from "../shared/api/client";
import type { Schema } from "../shared/api/types";

type Labels = Record<string, string>;

export type Alert = Schema["Alert"];
export type Rule = Schema["RuleStatus"];
export type Alerting = Schema["Alerting"] & { notes: string[] };

export async function alerting(signal: AbortSignal): Promise<Alerting> {
  const body = await get<Schema["Alerting"]>("/v1/alerts", signal);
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
