/**
 * CodeMirror-based query editor. It lives in a shadow root because it injects styles, which the node's
 * Content Security Policy forbids in the document.
 */

import { acceptCompletion, closeBrackets } from "@codemirror/autocomplete";
import { defaultKeymap, history, historyKeymap } from "@codemirror/commands";
import { HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { EditorState, StateEffect, StateField, type Extension } from "@codemirror/state";
import {
  Decoration,
  drawSelection,
  EditorView,
  keymap,
  placeholder,
  type DecorationSet,
} from "@codemirror/view";
import { tags } from "@lezer/highlight";

export interface Language {
  name: string;
  example: string;
  /** The keys that run the query. */
  runKeys: string[];
  extensions: Extension[];
}

export interface Editor {
  readonly text: string;
  setText(text: string): void;
  /** Underlines the word at a 1-based position. Line 0 clears the underline. */
  mark(line: number, column: number): void;
  focus(): void;
  destroy(): void;
}

const colors = HighlightStyle.define([
  { tag: [tags.keyword, tags.modifier, tags.function(tags.variableName)], color: "var(--accent)" },
  { tag: tags.string, color: "var(--good)" },
  { tag: tags.number, color: "var(--series-2)" },
  { tag: tags.comment, color: "var(--quiet)" },
]);

const theme = EditorView.theme({
  "&": { color: "var(--text)", backgroundColor: "transparent", fontSize: "13px" },
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": { fontFamily: 'ui-monospace, "SF Mono", Menlo, Consolas, "DejaVu Sans Mono", monospace' },
  ".cm-content": { padding: "12px 0", minHeight: "var(--editor-height, 92px)", caretColor: "var(--text)" },
  ".cm-line": { padding: "0 14px" },
  ".cm-cursor": { borderLeftColor: "var(--text)" },
  "&.cm-focused > .cm-scroller > .cm-selectionLayer .cm-selectionBackground, .cm-selectionBackground": {
    background: "var(--accent-ground)",
  },
  ".cm-placeholder": { color: "var(--quiet)" },
  ".cm-wrong": { textDecoration: "underline wavy var(--bad) 1.5px", textUnderlineOffset: "4px" },
  ".cm-tooltip": {
    border: "1px solid var(--line-strong)",
    borderRadius: "7px",
    background: "var(--surface)",
    boxShadow: "0 4px 16px #0002",
  },
  ".cm-tooltip.cm-completionInfo": { padding: "6px 10px", fontSize: "12.5px" },
  ".cm-tooltip.cm-tooltip-autocomplete > ul": { borderRadius: "7px" },
  ".cm-tooltip.cm-tooltip-autocomplete > ul > li": { padding: "3px 10px" },
  ".cm-tooltip.cm-tooltip-autocomplete > ul > li[aria-selected]": {
    background: "var(--accent-ground)",
    color: "var(--text)",
  },
  ".cm-completionMatchedText": { textDecoration: "none", fontWeight: "650" },
  ".cm-completionDetail": { color: "var(--quiet)", fontStyle: "normal" },
});

const setErrorMark = StateEffect.define<{ from: number; to: number } | undefined>();

/** Marks the error position until the text changes. */
const errorMark = StateField.define<DecorationSet>({
  create: () => Decoration.none,
  update(marks, transaction) {
    for (const effect of transaction.effects) {
      if (!effect.is(setErrorMark)) continue;
      const { value } = effect;
      return value
        ? Decoration.set(Decoration.mark({ class: "cm-wrong" }).range(value.from, value.to))
        : Decoration.none;
    }
    return transaction.docChanged ? Decoration.none : marks;
  },
  provide: (field) => EditorView.decorations.from(field),
});

/** Chrome would carry the replaced text's color over in an inline style, which the policy forbids. */
const typeOverSelection = EditorView.domEventHandlers({
  beforeinput({ inputType, data: text }, view) {
    const { from, to, empty } = view.state.selection.main;
    if (inputType !== "insertText" || !text || empty) return false;
    const insert = () => view.state.update(view.state.replaceSelection(text), { userEvent: "input.type" });
    const handlers = view.state.facet(EditorView.inputHandler);
    if (!handlers.some((handle) => handle(view, from, to, text, insert))) view.dispatch(insert());
    return true;
  },
});

export function createEditor(host: HTMLElement, language: Language, text: string, run: () => void): Editor {
  const root = host.shadowRoot ?? host.attachShadow({ mode: "open" });
  const start = () => (run(), true);
  const view = new EditorView({
    root,
    parent: root,
    state: EditorState.create({
      doc: text,
      extensions: [
        keymap.of([
          ...language.runKeys.map((key) => ({ key, run: start })),
          { key: "Tab", run: acceptCompletion },
          ...defaultKeymap,
          ...historyKeymap,
        ]),
        history(),
        drawSelection(),
        closeBrackets(),
        typeOverSelection,
        language.extensions,
        syntaxHighlighting(colors),
        EditorView.lineWrapping,
        EditorView.contentAttributes.of({ "aria-label": language.name, spellcheck: "false" }),
        placeholder(language.example),
        theme,
        errorMark,
      ],
    }),
  });
  return {
    get text() {
      return view.state.doc.toString();
    },
    setText: (text) => view.dispatch({ changes: { from: 0, to: view.state.doc.length, insert: text } }),
    mark(line, column) {
      const { doc } = view.state;
      if (line < 1 || line > doc.lines) return view.dispatch({ effects: setErrorMark.of(undefined) });
      const { from, to, text } = doc.line(line);
      const begin = Math.min(from + column - 1, Math.max(to - 1, from));
      const word = /^(?:\w+|.)/.exec(text.slice(begin - from))?.[0].length ?? 0;
      view.dispatch({ effects: setErrorMark.of(word ? { from: begin, to: begin + word } : undefined) });
    },
    focus: () => view.focus(),
    destroy: () => view.destroy(),
  };
}
