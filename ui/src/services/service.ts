/** What a service's page loads, and how it names tags, endpoints, instances and network statistics. */

import { requestTitle } from "../explorer/signals";
import { getPage } from "../shared/api/page";
import type { ResponseOf, Schema } from "../shared/api/types";
import { term } from "../shared/filter/filter";
import { amount, bytes, duration, percent } from "../shared/format";
import type { Time } from "../shared/state/url";
import type { Figures } from "./services";

/** The values of the URL parameter `tab`, and their names. Evidence of incidents links to them. */
export const TABS = {
  endpoints: "Endpoints",
  instances: "Instances",
  dependencies: "Dependencies",
  network: "Network",
  logs: "Latest logs",
};
export type Tab = keyof typeof TABS;

export const parseTab = (text: string) => (Object.hasOwn(TABS, text) ? (text as Tab) : undefined);

export const LOG_LINES = 20;

const TAG_NAMES: Record<string, string> = {
  pod_cluster: "Cluster",
  pod_ns: "Namespace",
  pod_group: "Workload",
  pod_service: "Kubernetes service",
  service: "Named service",
  unit: "Unit",
  "container.image": "Image",
  region: "Region",
  az: "Zone",
  "k8s.label": "Labels",
  "container.label": "Container labels",
  "cloud.tag": "Cloud tags",
  tag: "Host tags",
};

export type Traffic = ResponseOf<"service_traffic">;
export type DetailKind = "endpoint" | "instance" | "caller" | "callee";
type Tags = Record<string, string | undefined>;

/** How a table shows a row. `terms` select its requests. */
export interface Naming {
  name: string;
  beside: string;
  terms: string;
}

/** Loads a part of the page. `more` has the parameters of that part. */
const part =
  <T>(path: string) =>
  (name: string, time: Time, filter: string, signal: AbortSignal, more = {}) =>
    getPage<T>(`/v1/service/${path}`, time, filter, signal, { name, ...more });

export const loadTraffic = part<Traffic>("traffic");
export const loadDetails = part<ResponseOf<"service_details">>("details");
export const loadTags = part<ResponseOf<"service_tags">>("tags");
export const loadNetwork = part<ResponseOf<"service_network">>("network");

/** Converts the points of a service's traffic to the lines of a chart. */
export const lines =
  (...all: { name: string; color?: string; of: (figures: Figures) => number | null | undefined }[]) =>
  ({ points }: Traffic) => ({
    times: points.map(({ time }) => time),
    series: all.map(({ of, ...series }) => ({
      ...series,
      values: points.map(({ figures }) => of(figures) ?? null),
    })),
  });

export function tagGroups(tags: Schema["ServiceTag"][]) {
  const linked = ({ tag, label, values }: Schema["ServiceTag"]) =>
    values.map((value) => ({
      text: label ? `${label}=${value}` : value,
      filter: term(label ? `${tag}.${label}` : tag, value),
    }));
  const groups = Map.groupBy(tags, ({ tag }) => TAG_NAMES[tag] ?? tag);
  return Array.from(groups, ([name, own]) => ({ name, values: own.flatMap(linked) }));
}

export const peerRow = ({ service = "" }: Tags): Naming => ({ name: service, beside: "", terms: "" });

/** Names an endpoint with its method. A type that the name leaves out is shown beside it. */
export function endpointRow({ endpoint = "", method = "" }: Tags): Naming {
  const name = requestTitle({ type: method, resource: endpoint });
  return {
    name,
    beside: name.toUpperCase().startsWith(method.toUpperCase()) ? "" : method,
    terms: `${term("endpoint", endpoint)} ${method && term("method", method)}`.trim(),
  };
}

export function instanceRow({ instance, host = "", pod, container, ip = "", port = "" }: Tags): Naming {
  if (instance) return { name: instance, beside: host, terms: term("auto_instance_1", instance) };
  if (ip === "::" && !host)
    return { name: pod || "(unknown)", beside: host, terms: pod ? term("pod_1", pod) : "" };
  const address = port === "0" ? "Unix socket" : ip.includes(":") ? `[${ip}]:${port}` : `${ip}:${port}`;
  const place = pod ? term("pod_1", pod) : host && term("host_1", host);
  return {
    name: pod || container || address,
    beside: pod || container ? `${address} ${host}` : host,
    terms: [place, port === "0" ? "" : term("ip_1", ip), term("port", port)].filter(Boolean).join(" "),
  };
}

/** TCP statistics, labeled for readers who are not TCP experts. */
export function networkStats(network: ResponseOf<"service_network">) {
  const { bytes_per_second = null, connections, connect_us = null, retransmitted = null } = network;
  const count = (name: string, value: number, title: string) => ({
    name,
    title,
    value: amount(value),
    isBad: value / Math.max(connections, 1) >= 0.01,
  });
  return [
    { name: "Traffic", title: "Bytes per second", value: `${bytes(bytes_per_second)}/s`, isBad: false },
    { name: "New connections", title: "", value: amount(connections), isBad: false },
    { name: "Connect time", title: "Mean TCP handshake time", value: duration(connect_us), isBad: false },
    {
      name: "Retransmissions",
      title: "Share of packets that were retransmitted",
      value: percent(retransmitted),
      isBad: (retransmitted ?? 0) >= 0.01,
    },
    count("Connect timeouts", network.connect_timeouts, "Connection attempts that got no response"),
    count("Client resets", network.client_resets, "Connections reset by the client"),
    count("Refused or reset", network.server_resets, "Connections that the server refused or reset"),
  ];
}
