/** SQL support for the editor: highlighting, and completion of tables, columns and values. */

import {
  autocompletion,
  closeCompletion,
  currentCompletions,
  type CompletionContext,
} from "@codemirror/autocomplete";
import { SQLDialect } from "@codemirror/lang-sql";
import { LanguageSupport } from "@codemirror/language";
import { Prec } from "@codemirror/state";
import { keymap, type EditorView } from "@codemirror/view";

import type { Language } from "../../shared/controls/editor";
import { names } from "../../shared/api/catalog";
import { aliasesOf, completionSite, quoteIdentifier } from "./completion";

const dialect = SQLDialect.define({
  keywords:
    "select distinct from where group by having order limit slimit offset and or not in like ilike regexp " +
    "between as asc desc show tables tags tag metrics functions values interval all is null exist",
  backslashEscapes: true,
  identifierQuotes: '`"',
});

async function complete(context: CompletionContext) {
  const text = context.state.doc.toString();
  const found = completionSite(text, context.pos);
  if (!found) return null;
  const { from, target } = found;
  // With no prefix typed, show long lists only on explicit request.
  const isShort = target.kind !== "columns" && target.kind !== "tags";
  if (from === context.pos && !isShort && !context.explicit) return null;
  const listed = await names(target).catch(() => []);
  const aliases = (target.kind === "columns" ? aliasesOf(text) : [])
    .filter((alias) => !listed.some(({ name }) => name === alias))
    .map((name) => ({ name, kind: "alias", about: "alias" }));
  const options = [...aliases, ...listed].map(({ name, kind, about }) => ({
    label: name,
    // The leading space separates the detail from the label for screen readers.
    detail: ` ${about.length > 70 ? `${about.slice(0, 69)}…` : about}`,
    apply:
      kind === "function"
        ? `${name}(`
        : kind === "value"
          ? name.replace(/[\\']/g, "\\$&")
          : quoteIdentifier(name),
    boost: kind === "keyword" ? -1 : 0,
  }));
  return { from, options, validFor: target.kind === "values" ? undefined : /^[\w.]*$/ };
}

/** After a complete word, Enter starts a new line instead of choosing from the list. */
function endWord(view: EditorView): boolean {
  const [text, at] = [view.state.doc.toString(), view.state.selection.main.head];
  const site = completionSite(text, at);
  const word = site && site.target.kind !== "values" ? text.slice(site.from, at).toLowerCase() : "";
  if (currentCompletions(view.state).some(({ label }) => label.toLowerCase() === word)) closeCompletion(view);
  return false;
}

export const SQL: Language = {
  name: "SQL",
  example: "SELECT …",
  runKeys: ["Mod-Enter"],
  extensions: [
    Prec.highest(keymap.of([{ key: "Enter", run: endWord }])),
    autocompletion({ override: [complete], icons: false }),
    new LanguageSupport(dialect.language),
  ],
};
