/** ESLint rules for the whole repository, used by `./dev lint`. Patterns are relative to its root. */

import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import svelte from "eslint-plugin-svelte";
import globals from "globals";
import ts from "typescript-eslint";

export default defineConfig(
  { files: ["**/*.jsx"], languageOptions: { parserOptions: { ecmaFeatures: { jsx: true } } } },
  js.configs.recommended,
  { rules: { eqeqeq: ["error", "smart"], "no-var": "error" } },
  { ignores: ["ui/src/**", "ui/grafana/src/**"], languageOptions: { globals: globals.node } },
  // The UI's tests also have functions that run in the page.
  { files: ["ui/**"], languageOptions: { globals: globals.browser } },
  // The rules that need types are left out: they would load the whole UI into the slow compiler.
  { files: ["**/*.{ts,mts,cts,tsx,svelte}"], extends: [ts.configs.strict] },
  svelte.configs.recommended,
  {
    files: ["**/*.svelte", "**/*.svelte.ts"],
    languageOptions: { parserOptions: { parser: ts.parser } },
    // svelte-check skips the types of other scripts, and reports undefined names in these.
    rules: { "svelte/block-lang": ["error", { script: "ts" }], "no-undef": "off" },
  },
);
