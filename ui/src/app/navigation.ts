/** The side bar's entries. */

import { pageAt } from "../shared/page/pages";

export interface Entry {
  name: string;
  /** A page of shared/page/pages.ts, or a part of one, such as "cluster/agents". */
  path: string;
  /** Keyboard shortcut, pressed after `g`. */
  key?: string;
}

export const SECTIONS: { name?: string; entries: Entry[] }[] = [
  {
    entries: [
      { name: "Overview", path: "overview", key: "o" },
      { name: "Incidents", path: "incidents", key: "i" },
    ],
  },
  {
    name: "Services",
    entries: [
      { name: "Services", path: "services", key: "s" },
      { name: "Map", path: "map", key: "m" },
      { name: "Databases", path: "databases" },
      { name: "Queues", path: "queues" },
      { name: "JVM", path: "jvm" },
    ],
  },
  {
    name: "Infrastructure",
    entries: [
      { name: "Hosts", path: "hosts", key: "h" },
      { name: "Kubernetes", path: "kubernetes", key: "k" },
      { name: "Network", path: "network", key: "n" },
      { name: "DNS", path: "dns" },
    ],
  },
  {
    name: "Explore",
    entries: [
      { name: "Requests", path: "requests", key: "r" },
      { name: "Spans", path: "spans", key: "t" },
      { name: "Logs", path: "logs", key: "l" },
      { name: "Errors", path: "errors", key: "e" },
      { name: "Metrics", path: "explore", key: "x" },
      { name: "Profiles", path: "profiles", key: "p" },
      { name: "SQL", path: "console", key: "q" },
    ],
  },
  {
    entries: [
      { name: "Dashboards", path: "dashboards", key: "d" },
      { name: "Alerts", path: "alerts", key: "a" },
      { name: "SLOs", path: "slos" },
    ],
  },
  {
    name: "Settings",
    entries: [
      { name: "Add data", path: "add-data" },
      { name: "Agents", path: "cluster/agents" },
      { name: "Cluster", path: "cluster", key: "c" },
    ],
  },
];

export const ENTRIES = SECTIONS.flatMap(({ entries }) => entries);

/** The most specific entry that leads to a page or to the one that it belongs to. */
export function entryAt(page: string, subject: string): Entry | undefined {
  const found = pageAt(page);
  const path = `${found?.under ?? `${found?.path}/${subject}`}/`;
  const above = ENTRIES.filter((entry) => path.startsWith(`${entry.path}/`));
  return above.toSorted((a, b) => b.path.length - a.path.length)[0];
}
