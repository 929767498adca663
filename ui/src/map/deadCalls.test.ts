import { expect, test } from "vitest";

import { withDeadCalls } from "./deadCalls";
import { buildGraph } from "./map";

test("a dead service stays on the map, whether or not it had requests in the range", () => {
  const rows = ["cache", "db"].map((server) => ({ client: "web", server, requests: 100, rate: 1 }));
  const dead = ["db", "queue"].map((server) => ({ client: "web", server, requests: 5_000 }));
  const { boxes } = buildGraph(withDeadCalls({ columns: [], rows, notes: [] }, dead), false);
  expect(Object.fromEntries(boxes.map(({ name, state, rate }) => [name, [state, rate]]))).toEqual({
    web: ["fine", 2],
    cache: ["fine", 1],
    db: ["failing", 1],
    queue: ["failing", 0],
  });
});
