import { expect, test } from "vitest";

import { decolorized } from "./logs";

test("colors are removed", () => expect(decolorized("\x1b[1;31mERROR\x1b[0m {")).toBe("ERROR {"));
