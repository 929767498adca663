/** Alerting rules, alerts, silences and receivers, as /v1/alerts returns them. Times are in Unix seconds. */

import { get, post } from "../shared/api/client";
import type { Schema } from "../shared/api/types";

type Labels = Record<string, string>;

export type Alert = Schema["Alert"];
export type Rule = Schema["RuleStatus"];
export type Alerting = Schema["Alerting"] & { notes: string[] };

export async function alerting(signal: AbortSignal): Promise<Alerting> {
  const body = await get<Schema["Alerting"]>("/v1/alerts", signal);
  return { ...body, notes: body.missing.map(({ name }) => `node ${name} did not report on its rules`) };
}

/** The groups that a rule file would replace or remove. */
export async function replacedGroups(change: Schema["AlertChange"]): Promise<string> {
  if (!("apply_rules" in change)) return "";
  const trial = { apply_rules: { ...change.apply_rules, dry_run: true } };
  const { summary } = await post<Schema["AlertChangeResponse"]>("/v1/alerts", trial);
  return summary
    .flatMap((line) => /^(.*) with \d+ rules?: (?:replaced|removed)/.exec(line)?.[1] ?? [])
    .join(", ");
}

/** Whether the rule's page, with its chart, can show it. */
export const hasChart = ({ kind, language }: Rule) => kind === "alerting" && language !== "check";

/** The annotation that says what to do. It is a link only if it is a web address. */
export function runbook(annotations: Labels): { text: string; href?: string } | undefined {
  const [, text] = Object.entries(annotations).find(([name]) => /^runbook([_-]?url)?$/i.test(name)) ?? [];
  return text ? { text, href: /^https?:\/\/\S+$/i.test(text.trim()) ? text.trim() : undefined } : undefined;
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
