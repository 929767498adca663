/** Resource tags shown on the service page. */

import { text, type Row } from "../shared/api/rows";
import { quoted, term } from "../shared/filter/filter";
import { source, whereLatest } from "../shared/filter/statement";
import type { Time } from "../shared/state/url";

const TAGS = [
  { tag: "pod_cluster", name: "Cluster" },
  { tag: "pod_ns", name: "Namespace" },
  { tag: "pod_group", name: "Workload" },
  { tag: "pod_service", name: "Kubernetes service" },
  { tag: "service", name: "Named service" },
  { tag: "unit", name: "Unit" },
  { tag: "container.image", name: "Image" },
  { tag: "region", name: "Region" },
  { tag: "az", name: "Zone" },
];

/** Key-value maps, which the API returns as JSON. */
const LABELS = [
  { tag: "k8s.label", name: "Labels" },
  { tag: "container.label", name: "Container labels" },
  { tag: "cloud.tag", name: "Cloud tags" },
  { tag: "tag", name: "Host tags" },
];

/** Labels with more values than this identify instances rather than describe the service. */
const VALUES_MAX = 3;
/** Limit on tag combinations; a service with many pods has many. */
const ROWS_MAX = 200;

export interface Tag {
  name: string;
  values: { text: string; filter: string }[];
}

/** Query for a service's tags, as either server (`_1`) or client (`_0`). */
export function tagsStatement(name: string, end: "_0" | "_1", time: Time, filter: string): string {
  const columns = [...TAGS, ...LABELS].map(({ tag }) => `\`${tag}${end}\` AS \`${tag}\``);
  return `SELECT ${columns.join(", ")}, Sum(request) AS requests
FROM ${source("application_map", filter)}
${whereLatest(time, filter, `auto_service${end} = ${quoted(name)}`)}
GROUP BY ALL ORDER BY requests DESC LIMIT ${ROWS_MAX}`;
}

export function tags(rows: Row[]): Tag[] {
  const plain = TAGS.map(({ tag, name }) => ({
    name,
    values: different(rows.map((row) => text(row, tag))).map((value) => ({
      text: value,
      filter: term(tag, value),
    })),
  }));
  const labels = LABELS.map(({ tag, name }) => {
    const pairs = rows.flatMap((row) => Object.entries(JSON.parse(text(row, tag) || "{}")));
    const valuesOf = Map.groupBy(pairs, ([label]) => label);
    const values = [...valuesOf].flatMap(([label, all]) => {
      const values = different(all.map(([, value]) => `${value}`));
      if (values.length > VALUES_MAX) return [];
      return values.map((value) => ({ text: `${label}=${value}`, filter: term(`${tag}.${label}`, value) }));
    });
    return { name, values };
  });
  return [...plain, ...labels].filter(({ values }) => values.length);
}

const different = (texts: string[]) => [...new Set(texts)].filter(Boolean);
