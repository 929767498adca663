/** The dashboards that are being edited. They outlive their page, so that navigating loses nothing. */

import { SvelteMap } from "svelte/reactivity";

import { sectionsOf, type Model, type Section } from "../data/model";

export interface Draft {
  /** Its panels are in `sections`. */
  model: Model;
  sections: Section[];
  /** The versions that it started from. */
  replaces: string[];
  /** Its content when it started. */
  initial: string;
}

/** Stands for the UID of a dashboard that has not been saved. The node reserves it. */
export const NEW = "new";

export const drafts = new SvelteMap<string, Draft>();

const contentOf = ({ model, sections }: Draft) => JSON.stringify([model, sections]);

export function startDraft(uid: string, original: Model, replaces: string[]) {
  const model = JSON.parse(JSON.stringify(original)) as Model;
  const draft = $state({ model, sections: sectionsOf(model), replaces, initial: "" });
  draft.initial = contentOf(draft);
  drafts.set(uid, draft);
}

addEventListener("beforeunload", (event) => {
  if ([...drafts.values()].some((draft) => contentOf(draft) !== draft.initial)) event.preventDefault();
});
