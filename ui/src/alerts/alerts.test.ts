import { expect, test, vi } from "vitest";

import { matchersFor, ranked, runbook, type Alert, type Rule } from "./alerts";

vi.mock("../shared/api/client", () => ({}));

test("matchers quote values and unusual names", () => {
  expect(matchersFor({ alertname: "A", "k8s.app": 'a"b\\' })).toBe('alertname="A", "k8s.app"="a\\"b\\\\"');
});

test("firing alerts come first, the critical ones before the silenced ones", () => {
  const alert = (value: string, fields: Partial<Alert>) =>
    ({ value, state: "firing", labels: {}, silenced_by: null, active_at: 0, ...fields }) as Alert;
  const alerts = [
    alert("resolved", { state: "resolved" }),
    alert("pending", { state: "pending" }),
    alert("silenced", { silenced_by: 0, labels: { severity: "critical" } }),
    alert("old", {}),
    alert("new", { fired_at: 5 }),
    alert("critical", { labels: { severity: "critical" } }),
  ];
  const order = ranked([{ alerts } as Rule]).map(({ alert }) => alert.value);
  expect(order).toEqual(["critical", "new", "old", "silenced", "pending", "resolved"]);
});

test("only a runbook on the web becomes a link", () => {
  expect(runbook({ runbook_url: "https://wiki.example/a" })?.href).toBe("https://wiki.example/a");
  expect(runbook({ runbook: "javascript:alert(1)" })).toEqual({ text: "javascript:alert(1)" });
  expect(runbook({ summary: "https://wiki.example/a" })).toBeUndefined();
});
