/** Checks the gzipped bundle size, for the initial load and for all pages. */

import { readFileSync, readdirSync, statSync } from "node:fs";
import { join } from "node:path";

const FIRST_KB_MAX = 150;
const ALL_KB_MAX = 500;

const directory = process.argv[2] ?? "dist";
const assets = readdirSync(join(directory, "assets")).filter((name) => !name.endsWith(".gz"));

const gzippedKb = (names) => {
  const bytes = names.map((name) => statSync(join(directory, `${name}.gz`)).size);
  return Math.round(bytes.reduce((sum, size) => sum + size, 0) / 1000);
};

/** Adds a file and its static imports; dynamic imports are excluded. */
function addWithImports(name, found) {
  if (found.has(name)) return;
  found.add(name);
  const text = readFileSync(join(directory, name), "utf8");
  for (const [, next] of text.matchAll(/(?:from|import)\s*"\.\/([^"]+)"/g))
    addWithImports(`assets/${next}`, found);
}

const entry = readFileSync(join(directory, "index.html"), "utf8").match(/assets\/[^"]+\.js/)[0];
const first = new Set([
  "index.html",
  ...assets.filter((name) => name.endsWith(".css")).map((name) => `assets/${name}`),
]);
addWithImports(entry, first);

const firstKb = gzippedKb([...first]);
const allKb = gzippedKb(["index.html", ...assets.map((name) => `assets/${name}`)]);
console.log(`initial load ${firstKb} kB of ${FIRST_KB_MAX}, all pages ${allKb} kB of ${ALL_KB_MAX}`);
if (firstKb > FIRST_KB_MAX || allKb > ALL_KB_MAX) process.exit(1);
