import { expect, test, vi } from "vitest";

import { formatIn } from "../charts/units";
import { firstQuery, matrix, narrowed, rate, unitOf, withShortRates } from "./prometheus";

const FIRST_SAMPLE = 700_000;

/** A node with one series that starts at `FIRST_SAMPLE`. It returns only the last step. */
vi.mock("./client", () => ({
  async open(path: string) {
    const end = Number(new URL(path, "http://node").searchParams.get("end"));
    return Response.json({ data: { result: end < FIRST_SAMPLE ? [] : [{ values: [[end, "1"]] }] } });
  },
}));

test("a week's chart has a series that is younger than a step", async () => {
  const to = FIRST_SAMPLE + 300;
  const { times, series } = await matrix("up", { from: to - 7 * 86_400, to }, new AbortController().signal);
  expect([times, series.map(({ values }) => values)]).toEqual([[to], [[1]]]);
});

test("the rates of a long range can be shortened to those of a short one", () => {
  const ratio = (to: number) => ['a{b="}"}', "c{}"].map((it) => rate(it, { from: 0, to })).join(" / ");
  expect(withShortRates(ratio(86_400))).toBe(ratio(900));
});

test.each([
  ["up", "", "up"],
  ["a_total", "", "rate(a_total[5m])"],
  ["process_count", "gauge", "process_count"],
  ["a_bucket", "histogram", "histogram_quantile(0.95, sum by (le, metaflow_service) (rate(a_bucket[5m])))"],
  ["a.b", "gauge", '{"a.b"}'],
])("%s of type %o is charted as %s", (name, type, query) =>
  expect(firstQuery({ name, type, help: "" })).toBe(query),
);

test.each([
  ['a_bytes{path="/"}', "2 B"],
  ["rate(a_bytes_total[5m])", "2 B/s"],
  ["a_bytes / b_bytes", "2"],
  ["count(a_bytes)", "2"],
  ["rate(a_seconds_count[5m])", "2"],
  ["process_start_time_seconds", "2"],
  ["rate(process_cpu_time_seconds_total[5m])", "200 %"],
  ["histogram_quantile(0.9, rate(a_seconds_bucket[5m]))", "2 s"],
])("%s is shown as %s", (query, text) => expect(formatIn(unitOf(query))(2)).toBe(text));

test.each([
  ["up", 'up{job="x"}'],
  [
    'sum by (up) (rate(up{a="} up"}[5m])) / up',
    'sum by (up) (rate(up{a="} up", job="x"}[5m])) / up{job="x"}',
  ],
  ['up{job="x"}', undefined],
  ["vector(1)", undefined],
])("a clicked label narrows %s", (query, expected) =>
  expect(narrowed(query, new Set(["up"]), "job", "x")).toBe(expected),
);
