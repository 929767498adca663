import { expect, test } from "vitest";

import { settingHints } from "./settingHints";

test("a service is told of a setting only while its runtime's agent is not loaded", () => {
  expect(settingHints(["main", "[Node.js code]"]).join()).toContain("ebpf.nodejs_agent");
  expect(settingHints(["[JVM code]"]).join()).toContain("ebpf.java_agent");
  expect(settingHints(["[JVM code]", "[newly compiled code]"])).toEqual([]);
  expect(settingHints(["main"])).toEqual([]);
});
