import { expect, test } from "vitest";

import { toLogQL, toTraceQL } from "./translate";

test.each([
  ["server=cart duration>1s", '{ resource.metaflow.service = "cart" && duration > 1000000us }', []],
  ["-status=error attribute.n=7", '{ !(status = error) && (.n = 7 || .n = "7") }', []],
  ['client=web timeout span_name="a\\"b"', '{ name = "a\\"b" }', ["client=web", "timeout"]],
])("%s in TraceQL", (filter, query, omitted) => expect(toTraceQL(filter)).toEqual({ query, omitted }));

test.each([
  ["", '{service_name=~".+"}', []],
  [
    "-a.b service=cart level>=error",
    '{metaflow_service="cart"} !~ "(?i)a\\\\.b" | detected_level=~"error|fatal|critical"',
    [],
  ],
  ["level=fatal", '{service_name=~".+"} | detected_level=~"fatal|critical"', []],
  ["label.job=x body.user.id=7 pid>3", '{job="x"} | json | user_id="7"', ["pid>3"]],
])("%s in LogQL", (filter, query, omitted) => expect(toLogQL(filter)).toEqual({ query, omitted }));
