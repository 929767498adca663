import { expect, test, vi } from "vitest";

import type { Finding } from "../shared/api/diagnosis";
import { endpointRow, instanceRow, tagGroups } from "./service";
import { findingsAbout, focusOn, NO_REQUESTS, stateOf } from "./services";

vi.mock("../shared/api/client", () => ({}));

test.each([
  [0, 0, 0, "fine"],
  [5, 0, 0, "fine"],
  [20, 0, 0, "errors"],
  [0, 2, 0, "errors"],
  [0, 3, 3, "failing"],
])("%d client errors, %d server errors and %d timeouts in 100: %s", (client, server, timeouts, state) => {
  const figures = { ...NO_REQUESTS, requests: 100, client_errors: client, server_errors: server, timeouts };
  expect(stateOf(figures)).toBe(state);
});

test("a filtered list has the findings that its services cause or suffer from", () => {
  const finding = (service: string, ...affected: string[]) => ({ service, affected }) as Finding;
  const all = [finding("db", "shop"), finding("shop"), finding("mail", "billing")];
  expect(findingsAbout(all, [{ name: "shop" }])).toEqual(all.slice(0, 2));
});

test.each([
  ["DELETE", "/orders/*", "DELETE /orders/*", "", "endpoint=/orders/* method=DELETE"],
  ["", "/cart", "/cart", "", "endpoint=/cart"],
  ["QUERY", "COMMIT", "COMMIT", "QUERY", "endpoint=COMMIT method=QUERY"],
])("an endpoint is named with its method %j", (method, endpoint, name, beside, terms) => {
  expect(endpointRow({ method, endpoint })).toEqual({ name, beside, terms });
});

test.each([
  [{ host: "a", ip: "::1", port: "80" }, "[::1]:80", "host_1=a ip_1=::1 port=80"],
  [{ host: "a", pod: "web-1", ip: "10.0.0.1", port: "80" }, "web-1", "pod_1=web-1 ip_1=10.0.0.1 port=80"],
  [{ instance: "worker-7", ip: "::", port: "0" }, "worker-7", "auto_instance_1=worker-7"],
])("the instance %j is named %s", (tags, name, terms) =>
  expect(instanceRow(tags)).toMatchObject({ name, terms }),
);

test("tags and labels link to the services that have them", () => {
  const tags = [
    { tag: "pod_ns", values: ["shop"] },
    { tag: "k8s.label", label: "app", values: ["web"] },
    { tag: "k8s.label", label: "track", values: ["old"] },
  ];
  expect(tagGroups(tags)).toEqual([
    { name: "Namespace", values: [{ text: "shop", filter: "pod_ns=shop" }] },
    {
      name: "Labels",
      values: [
        { text: "app=web", filter: "k8s.label.app=web" },
        { text: "track=old", filter: "k8s.label.track=old" },
      ],
    },
  ]);
});

test("a focus on the map keeps the filter, and replaces an earlier focus", () => {
  const { filter, focus } = focusOn("cart", "code=5xx");
  expect([filter, focusOn("db", filter, focus).filter]).toEqual([
    "code=5xx service=cart",
    "code=5xx service=db",
  ]);
});
