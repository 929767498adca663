import { expect, test } from "vitest";

import { tags } from "./tags";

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
