/** Finds services, pods, hosts, addresses and traces by a part of their name. */

import { text, type Query } from "../shared/api/rows";
import { isTraceId, term } from "../shared/filter/filter";
import { contains, RECENT, serving } from "../shared/filter/recent";
import { where } from "../shared/filter/statement";

export interface Hit {
  kind: string;
  name: string;
  path: string;
  filter?: string;
}

export const SELECTOR_STATEMENT = `SELECT auto_environment AS environment, auto_namespace AS namespace,
  Sum(request) AS requests
FROM application ${where(RECENT)} GROUP BY environment, namespace`;

/** Hits per kind. More are read, so that the closest can be chosen. */
const SHOWN_MAX = 6;
const READ_MAX = 200;

const page = (path: string) => (name: string) => ({ path: `${path}/${encodeURIComponent(name)}` });
const filtered = (path: string, tag: string) => (name: string) => ({ path, filter: term(tag, name) });

/** These come from the dictionary, and so read no rows. */
const names = (tag: string) => (typed: string) => `SHOW TAG ${tag} VALUES WHERE ${contains(tag, typed)}`;

const KINDS = [
  { kind: "Service", statement: serving("auto_service"), target: page("/service") },
  { kind: "Pod", statement: serving("pod"), target: filtered("/requests", "pod") },
  { kind: "Host", statement: names("host"), target: page("/hosts") },
  // For services that serve no requests, or have only just begun to.
  { kind: "Logs", statement: names("app_service"), target: filtered("/logs", "service") },
];
/** Pods that serve nothing or are long gone. There are so many that they are searched last. */
const ALL_PODS = { ...KINDS[1]!, statement: names("pod") };

const IPV4 = /^(\d{1,3}(?:\.\d{1,3}){3}(?:\/\d{1,2})?)(?::(\d{1,5}))?$/;
const IPV6 = /^\[?((?:[\da-f]{0,4}:){2,7}[\da-f.]*(?:\/\d{1,3})?)(?:\](?::(\d{1,5}))?)?$/i;

/** What the text is by its form alone. */
export function literalHits(typed: string): Hit[] {
  // The value of a traceparent header has the trace ID in it.
  const id = /^00-([\da-f]{32})-[\da-f]{16}-[\da-f]{2}$/.exec(typed)?.[1] ?? typed;
  if (isTraceId(id)) return [{ kind: "Trace", name: id, path: `/trace/${id}` }];
  const [, ip, port] = IPV4.exec(typed) ?? IPV6.exec(typed) ?? [];
  const filter = port ? `ip_1=${ip} port=${port}` : `ip=${ip}`;
  return ip ? [{ kind: "Address", name: typed, path: "/requests", filter }] : [];
}

/** Names that contain the text, the closest first, and whether there are more. */
export async function namedHits(query: Query, typed: string): Promise<{ hits: Hit[]; hasMore: boolean }> {
  const rank = (name: string) => name.length + (name.toLowerCase().startsWith(typed.toLowerCase()) ? 0 : 1e3);
  const search = async ({ kind, statement, target }: (typeof KINDS)[number]) => {
    const { rows } = await query(`${statement(typed)} LIMIT ${READ_MAX}`);
    const found = [...new Set(rows.map((row) => text(row, "display_name")))];
    return found.toSorted((a, b) => rank(a) - rank(b)).map((name) => ({ kind, name, ...target(name) }));
  };
  const lists = await Promise.all(KINDS.map(search));
  if (!lists[0]!.length && !lists[1]!.length) lists[1] = await search(ALL_PODS);
  if (lists[0]!.length) lists.pop();
  return {
    hits: lists.flatMap((hits) => hits.slice(0, SHOWN_MAX)),
    hasMore: lists.some((hits) => hits.length > SHOWN_MAX),
  };
}

export const textHits = (typed: string): Hit[] =>
  ["requests", "logs"].map((name) => ({
    kind: "Search",
    name: `“${typed}” in ${name}`,
    path: `/${name}`,
    filter: JSON.stringify(typed),
  }));
