import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { gzipSync } from "node:zlib";

import { svelte } from "@sveltejs/vite-plugin-svelte";
import type { Plugin } from "vite";
import { defineConfig } from "vitest/config";

/** Writes a gzipped copy of each file. The node embeds these and serves them as is. */
function gzip(): Plugin {
  return {
    name: "gzip",
    writeBundle({ dir = "dist" }, bundle) {
      for (const name of [...Object.keys(bundle), "icon.svg"]) {
        const path = join(dir, name);
        writeFileSync(`${path}.gz`, gzipSync(readFileSync(path), { level: 9 }));
      }
    },
  };
}

// The node that the development server proxies to.
const node = process.env.METAFLOW_URL ?? "http://127.0.0.1:20416";

export default defineConfig({
  plugins: [svelte({ configFile: false, compilerOptions: { runes: true } }), gzip()],
  // Scripts find each other by relative URLs, so a proxy's sub-path changes only index.html.
  experimental: { renderBuiltUrl: (_, { hostType }) => ({ relative: hostType !== "html" }) },
  build: {
    target: "es2024",
    // The first versions that support light-dark().
    cssTarget: ["chrome123", "firefox120", "safari17.5"],
    // The Content Security Policy forbids data: URLs.
    assetsInlineLimit: 0,
    modulePreload: { polyfill: false },
    reportCompressedSize: false,
  },
  server: {
    // The bundled dashboards.
    fs: { allow: [".", "../deploy/grafana/dashboards"] },
    // The node rejects cross-origin requests, so preserve the browser's Host header.
    proxy: Object.fromEntries(
      ["/v1", "/api", "/prometheus", "/loki", "/tempo", "/metrics", "/health"].map((path) => [
        path,
        { target: node, changeOrigin: false },
      ]),
    ),
  },
  test: { include: ["src/**/*.test.ts"] },
});
