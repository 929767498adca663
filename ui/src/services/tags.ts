/** Resource tags shown on the service page. */

import { text, type Query, type Row } from "../shared/api/rows";
import { quoted, term } from "../shared/filter/filter";
import { latest, source, whereClosed, whereLatest } from "../shared/filter/statement";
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

/**
 * The tags of a service as a server, or else as a client. Only a service that has just started is worth
 * reading the open minute.
 */
export async function loadTags(query: Query, name: string, time: Time, filter: string): Promise<Tag[]> {
  for (const end of ["_1", "_0"]) {
    const own = `auto_service${end} = ${quoted(name)}`;
    const columns = [...TAGS, ...LABELS].map(({ tag }) => `\`${tag}${end}\` AS \`${tag}\``);
    for (const where of new Set([whereClosed(latest(time), filter, own), whereLatest(time, filter, own)])) {
      const { rows } = await query(`SELECT ${columns.join(", ")}, Sum(request) AS requests
FROM ${source("application_map", filter)}
${where}
GROUP BY ALL ORDER BY requests DESC LIMIT ${ROWS_MAX}`);
      if (rows.length) return tags(rows);
    }
  }
  return [];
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
