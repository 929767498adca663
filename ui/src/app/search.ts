/** Finds services, pods, hosts, addresses and traces by a part of their name. */

import { explore } from "../shared/api/page";
import { isTraceId, phrase, term } from "../shared/filter/filter";

export interface Hit {
  kind: string;
  name: string;
  path: string;
  filter?: string;
}

/** The hourly rollups serve a day, so it costs little however large the cluster is. */
export const recentNamespaces = (signal: AbortSignal) => explore("namespaces", { last: 86_400 }, signal);

const page = (path: string) => (name: string) => ({ path: `${path}/${encodeURIComponent(name)}` });
const filtered = (path: string, tag: string) => (name: string) => ({ path, filter: term(tag, name) });

const KINDS = {
  service: { kind: "Service", target: page("/service") },
  pod: { kind: "Pod", target: filtered("/requests", "pod") },
  host: { kind: "Host", target: page("/hosts") },
  sender: { kind: "Logs", target: filtered("/logs", "service") },
};

const IPV4 = /^(\d{1,3}(?:\.\d{1,3}){3}(?:\/\d{1,2})?)(?::(\d{1,5}))?$/;
const IPV6 = /^\[?((?:[\da-f]{0,4}:){2,7}[\da-f.]*(?:\/\d{1,3})?)(?:\](?::(\d{1,5}))?)?$/i;

/** What the text is by its form alone. */
export function literalHits(typed: string): Hit[] {
  // The value of a traceparent header has the trace ID in it.
  const id = /^00-([\da-f]{32})-[\da-f]{16}-[\da-f]{2}$/.exec(typed)?.[1] ?? typed;
  if (isTraceId(id)) return [{ kind: "Trace", name: id, path: `/trace/${id}` }];
  const [, ip, port] = IPV4.exec(typed) ?? IPV6.exec(typed) ?? [];
  const filter = port ? `ip_1=${ip} port=${port}` : `ip=${ip}`;
  // A time of day has colons, too.
  const isValid = ip && (!ip.includes(":") || URL.canParse(`http://[${ip.split("/")[0]}]`));
  return isValid ? [{ kind: "Address", name: typed, path: "/requests", filter }] : [];
}

/** Names that contain the text, the closest first, and whether there are more. */
export async function namedHits(
  text: string,
  signal: AbortSignal,
): Promise<{ hits: Hit[]; hasMore: boolean }> {
  const { hits, has_more } = await explore("search", { text }, signal);
  return {
    hits: hits.map(({ kind, name }) => ({ kind: KINDS[kind].kind, name, ...KINDS[kind].target(name) })),
    hasMore: has_more,
  };
}

export const textHits = (typed: string): Hit[] =>
  ["requests", "logs"].map((name) => ({
    kind: "Search",
    name: `“${typed}” in ${name}`,
    path: `/${name}`,
    filter: phrase(typed),
  }));
