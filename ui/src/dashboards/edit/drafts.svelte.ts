/** The dashboards that are being edited in this tab. They outlive their page and a reload. */

import { SvelteMap } from "svelte/reactivity";

import type { Schema } from "../../shared/api/types";
import { view } from "../../shared/state/view.svelte";
import { dashboardPath } from "../data/links";
import { sectionsOf, type Model, type Panel, type Section, type Variable } from "../data/model";

export interface Draft {
  /** Its panels are in `sections`. */
  model: Model;
  sections: Section[];
  /** The versions that it started from. */
  replaces: string[];
  /** Its content when it started. */
  initial: string;
  /** The current versions that the user has been shown after a refused save. None, if it was deleted. */
  conflict?: Schema["Revision"][];
  /** The open form of a panel: a copy of it, the indexes of its old and its new row, and its old place. */
  edited?: { panel: Panel; from: number; to: number; at?: number };
  /** The open form of the dashboard. */
  settings?: { title: string; description: string; variables: Variable[] };
}

/** Stands for the UID of a dashboard that has not been saved. The node reserves it. */
export const NEW = "new";
const STORAGE_KEY = "dashboard-drafts";

/** A stored dashboard's draft has its UID as the key. A new one's key names what it is a copy of. */
export const newKey = (original = "") => `${NEW}/${original}`;
export const isNew = (key: string) => key.startsWith(newKey());

export const draftLink = (key: string) =>
  isNew(key)
    ? view.link(`/dashboards/${NEW}`, { copy: key.slice(newKey().length) })
    : view.link(dashboardPath(key));

export const drafts = new SvelteMap<string, Draft>();

export const copyOf = <T>(value: T) => JSON.parse(JSON.stringify(value)) as T;
const contentOf = ({ model, sections }: Pick<Draft, "model" | "sections">) =>
  JSON.stringify([model, sections]);
export const isChanged = (draft: Draft) => contentOf(draft) !== draft.initial;

function add(key: string, content: Draft) {
  const draft = $state(content);
  drafts.set(key, draft);
}

/** Keeps a draft that has changes already. */
export function startDraft(key: string, original: Model, replaces: string[]) {
  if (drafts.has(key) && isChanged(drafts.get(key)!)) return;
  const model = copyOf(original);
  const content = { model, sections: sectionsOf(model) };
  add(key, { ...content, replaces, initial: contentOf(content) });
}

/** Storage may be disabled or full. The browser's question before leaving is then the only protection. */
function store() {
  try {
    sessionStorage.removeItem(STORAGE_KEY);
    if (drafts.size) sessionStorage.setItem(STORAGE_KEY, JSON.stringify([...drafts]));
  } catch (error) {
    console.warn("Failed to store the drafts of dashboards", error);
  }
}

function restore() {
  try {
    const stored = JSON.parse(sessionStorage.getItem(STORAGE_KEY) ?? "[]") as [string, Draft][];
    for (const [key, draft] of stored) add(key, draft);
  } catch (error) {
    console.warn("Failed to restore the drafts of dashboards", error);
  }
}

restore();
// This is the last event before a reload, and before a browser unloads a tab in the background.
document.addEventListener("visibilitychange", store);
addEventListener("beforeunload", (event) => {
  const isUnsaved = (draft: Draft) => isChanged(draft) || draft.edited || draft.settings;
  if (![...drafts.values()].some(isUnsaved)) return;
  // A field's text reaches the draft when the field loses the focus.
  (document.activeElement as HTMLElement | null)?.blur();
  // Closing the tab would lose them.
  event.preventDefault();
});
