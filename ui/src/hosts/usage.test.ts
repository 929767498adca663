import { expect, test, vi } from "vitest";

import { processes } from "./usage";

const WARNING = "several senders report the same series";

vi.mock("../shared/api/client", () => ({
  async open(path: string) {
    const result = [{ metric: { metaflow_process: "nginx" }, value: [0, "2"] }];
    return Response.json({ data: { result }, warnings: path.includes("increase") ? [WARNING] : [] });
  },
}));

test("the table of processes has each warning of its queries once", async () => {
  const table = await processes("web-1", { from: 0, to: 900 }, new AbortController().signal);
  expect(table).toMatchObject({ rows: [{ name: "nginx", restarts: 2 }], notes: [WARNING] });
});
