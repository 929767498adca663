/** Builds the plugin into a directory: node build.js DIRECTORY */

import { copyFile, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";

import { build } from "esbuild";

/** The modules that Grafana provides. The plugin bundles no other dependencies. */
const SHARED = ["@grafana/data", "@grafana/runtime", "@grafana/ui", "react", "react/jsx-runtime", "rxjs"];

const [, , directory] = process.argv;
const names = JSON.stringify(SHARED);
await build({
  entryPoints: ["src/module.ts"],
  outfile: join(directory, "module.js"),
  bundle: true,
  minify: true,
  target: "es2024",
  external: SHARED,
  // Grafana loads AMD modules, which esbuild cannot write, so this wraps a CommonJS one.
  format: "cjs",
  banner: {
    js: `define(${names}, function (...shared) {
const module = {}, require = (name) => shared[${names}.indexOf(name)];`,
  },
  footer: { js: "return module.exports;\n});" },
});

const manifest = JSON.parse(await readFile("src/plugin.json", "utf8"));
manifest.info.version = /^version = "(.+)"/m.exec(await readFile("../../Cargo.toml", "utf8"))[1];
manifest.info.updated = new Date().toISOString().slice(0, 10);
await writeFile(join(directory, "plugin.json"), JSON.stringify(manifest, null, 2));
await copyFile("../public/icon.svg", join(directory, "icon.svg"));
await copyFile("../../LICENSE", join(directory, "LICENSE"));
