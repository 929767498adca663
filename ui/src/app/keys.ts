/** Global keyboard shortcuts, disabled while the user is typing. */

import { clock } from "../shared/state/clock.svelte";
import { view } from "../shared/state/view.svelte";
import { entryLink } from "./links";
import { ENTRIES } from "./navigation";

/** After `g`, the next key selects a page. */
let isAwaitingPageKey = false;

export function pressed(event: KeyboardEvent, dialogs: { help: () => void; search: () => void }) {
  if ((event.ctrlKey || event.metaKey) && event.key === "k") {
    event.preventDefault();
    return dialogs.search();
  }
  if (event.ctrlKey || event.metaKey || event.altKey || isTyping(event.composedPath()[0] ?? null)) return;
  const entry = isAwaitingPageKey ? ENTRIES.find(({ key }) => key === event.key) : undefined;
  isAwaitingPageKey = event.key === "g";
  if (entry) view.go(entryLink(entry));
  else if (event.key === "/") document.querySelector<HTMLInputElement>("input[type=search]")?.focus();
  else if (event.key === "?") dialogs.help();
  else if (event.key === "r") clock.refresh();
  else if (event.key === "p") clock.isPaused = !clock.isPaused;
  else return;
  event.preventDefault();
}

function isTyping(target: EventTarget | null): boolean {
  const element = target as HTMLElement | null;
  return Boolean(element?.closest?.("input, textarea, select, dialog, [contenteditable]"));
}
