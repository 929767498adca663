import { expect, test } from "vitest";

import { CLOSED } from "../shared/filter/statement";
import { loadTags, tags } from "./tags";

const pod = (name: string, labels: object) => ({
  pod_ns: "shop",
  region: "",
  "k8s.label": JSON.stringify({ app: "web", pod: name, ...labels }),
});

test("a service has the tags of its pods, except for per-instance labels", () => {
  const rows = [
    pod("web-1", { track: "old" }),
    pod("web-2", { track: "new" }),
    pod("web-3", {}),
    pod("web-4", {}),
  ];
  expect(tags(rows)).toEqual([
    { name: "Namespace", values: [{ text: "shop", filter: "pod_ns=shop" }] },
    {
      name: "Labels",
      values: [
        { text: "app=web", filter: "k8s.label.app=web" },
        { text: "track=old", filter: "k8s.label.track=old" },
        { text: "track=new", filter: "k8s.label.track=new" },
      ],
    },
  ]);
});

test("a service without tags has none", () => expect(tags([{ pod_ns: "", "k8s.label": null }])).toEqual([]));

test("a new service and a pure client have tags too, and only they read the open minute", async () => {
  const load = async (hasRows: (sql: string) => boolean) => {
    const sent: string[] = [];
    const query = async (sql: string) => {
      sent.push(sql);
      return { columns: [], rows: hasRows(sql) ? [{ pod_ns: "shop" }] : [], notes: [] };
    };
    const found = await loadTags(query, "web", { last: 900 }, "");
    return [found.length, sent.every((sql) => sql.includes(CLOSED))];
  };
  expect(await load(() => true)).toEqual([1, true]);
  expect(await load((sql) => !sql.includes(CLOSED))).toEqual([1, false]);
  expect(await load((sql) => sql.includes("auto_service_0"))).toEqual([1, false]);
});
