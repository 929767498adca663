import { globSync, readFileSync } from "node:fs";
import { dirname, join } from "node:path";

import { expect, test } from "vitest";

/** Each directory may import only those before it. */
const ORDER = [
  "shared",
  "dashboards",
  "alerts",
  "cluster",
  "console",
  "hosts",
  "metrics",
  "profiles",
  "explorer",
  "errors",
  "traces",
  "incidents",
  "services",
  "map",
  "app",
];

const rank = (path: string) => ORDER.indexOf(path.split("/")[0]!);

test("directories import in one direction", () => {
  const files = globSync("*/**/*.{ts,svelte}", { cwd: import.meta.dirname });
  expect(files).toContain("app/App.svelte");
  for (const file of files) {
    expect(rank(file), `${file} is not in ORDER`).not.toBe(-1);
    const text = readFileSync(join(import.meta.dirname, file), "utf8");
    for (const [, path] of text.matchAll(/"(\.\.\/[^"]+)"/g)) {
      expect(rank(join(dirname(file), path!)), `${file} imports ${path}`).toBeLessThanOrEqual(rank(file));
    }
  }
});

test("no URL leaves a proxy's sub-path", () => {
  for (const file of globSync("*/**/*.svelte", { cwd: import.meta.dirname })) {
    const text = readFileSync(join(import.meta.dirname, file), "utf8");
    expect(text, `${file} must use view.link`).not.toMatch(/(href|src)=\{?["`]\/|view\.go\(["`]\//);
  }
});
