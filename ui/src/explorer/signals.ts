/** What differs between requests, spans and logs. Fields are named as in the filter (docs/filters.md). */

import type { Schema } from "../shared/api/types";
import { isTag } from "../shared/filter/filter";
import type { Time } from "../shared/state/url";
import type { Box } from "./box";

export interface Signal {
  /** Also its page and the filter's scope. */
  name: Schema["Signal"];
  title: string;
  /** Defaults, which the URL can replace. */
  columns: string[];
  facets: string[];
  groups: string[];
}

const words = (text: string) => text.split(" ");

export const REQUESTS: Signal = {
  name: "requests",
  title: "Requests",
  columns: words("client server request response_result status duration other"),
  facets: words("server status code endpoint protocol"),
  groups: words("server endpoint"),
};

export const SPANS: Signal = {
  name: "spans",
  title: "Spans",
  columns: words("service span_kind_str span_name status duration"),
  facets: words("service span_kind_str status span_name pod"),
  groups: words("service span_name"),
};

export const LOGS: Signal = {
  name: "logs",
  title: "Logs",
  columns: words("level service body"),
  facets: words("service level host pod"),
  groups: words("service level"),
};

export const SIGNALS = [REQUESTS, SPANS, LOGS];

/** A list always has the time, and only a list has the columns that show several fields. */
export const isField = (name: string, isColumn: boolean) =>
  isTag(name) && !(isColumn ? ["time"] : ["request", "other"]).includes(name);

/** The fields in a URL parameter. Anything else is dropped. */
export function fieldsIn(parameter: string, defaults: string[], areColumns = false): string[] {
  const tags = [...new Set(parameter.split(","))].filter((name) => isField(name, areColumns));
  return tags.length ? tags : defaults;
}

const TITLES = new Map([
  ["span_name", "Name"],
  ["span_kind_str", "Kind"],
  ["response_result", "Result"],
  ["other", "Other side"],
  ["body", "Message"],
]);

export const titleOf = (tag: string) =>
  TITLES.get(tag) ?? (/^[a-z]+$/.test(tag) ? tag[0]!.toUpperCase() + tag.slice(1) : tag);

/** The rows that a page is about. */
export interface Selection {
  signal: Signal;
  time: Time;
  filter: string;
  pattern?: string;
  box?: Box;
}

/** Display title of a request. SQL statements already start with their verb. */
export function requestTitle({ type, resource }: { type: string; resource: string }): string {
  const hasPrefix = `${resource} `.toUpperCase().startsWith(`${type} `.toUpperCase());
  // These types only say how a statement was sent.
  return hasPrefix || (/^(QUERY|EXECUTE)$/.test(type) && resource) ? resource : `${type} ${resource}`.trim();
}
