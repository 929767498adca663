import { expect, test } from "vitest";

import { conditions, parseFilter, term } from "./filter";

test.each([
  ["", []],
  ["shop", ["auto_service ILIKE '%shop%'"]],
  ["a_b%", ["auto_service ILIKE '%a\\\\_b\\\\%%'"]],
  ["host=web-1 -curl", ["host = 'web-1'", "NOT (auto_service ILIKE '%curl%')"]],
  ["code>=500", ["response_code >= '500'"]],
  ["namespace!=shop", ["pod_ns != 'shop'"]],
  ['endpoint="GET /a b"', ["endpoint = 'GET /a b'"]],
  ["k8s.label.example.org/x-y=a.b", ["`k8s.label.example.org/x-y` = 'a.b'"]],
  ["example.org/a-b", ["auto_service ILIKE '%example.org/a-b%'"]],
  ["endpoint!~health", ["NOT (endpoint ILIKE '%health%')"]],
  ["x='", ["x = '\\''"]],
  ["host=\\' OR 1=1", ["host = '\\\\\\''", "auto_service ILIKE '%OR%'", "auto_service ILIKE '%1=1%'"]],
])("%s", (text, expected) => expect(conditions(text)).toEqual(expected));

test.each(["web-1", "GET /a b", "", '"quoted" name', 'ends with "', "C:\\a b\\", "🛒 shop", "-x=1"])(
  "a clicked value round-trips through the filter: %s",
  (value) => expect(parseFilter(`curl ${term("host", value)} -x`)[1]).toMatchObject({ tag: "host", value }),
);
