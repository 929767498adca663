/** Global keyboard shortcuts, disabled while the user is typing. */

import { PAGES } from "../shared/page/pages";
import { clock } from "../shared/state/clock.svelte";
import { view } from "../shared/state/view.svelte";

/** After `g`, the next key selects a page. */
let isAwaitingPageKey = false;

export function pressed(event: KeyboardEvent, showHelp: () => void) {
  if (event.ctrlKey || event.metaKey || event.altKey || isTyping(event.composedPath()[0] ?? null)) return;
  const page = isAwaitingPageKey ? PAGES.find(({ key }) => key === event.key) : undefined;
  isAwaitingPageKey = event.key === "g";
  if (page) view.go(view.link(`/${page.path}`, { filter: page.uses.includes("filter") ? view.filter : "" }));
  else if (event.key === "/") document.querySelector<HTMLInputElement>("input[type=search]")?.focus();
  else if (event.key === "?") showHelp();
  else if (event.key === "r") clock.refresh();
  else if (event.key === "p") clock.isPaused = !clock.isPaused;
  else return;
  event.preventDefault();
}

function isTyping(target: EventTarget | null): boolean {
  const element = target as HTMLElement | null;
  return Boolean(element?.closest?.("input, textarea, select, dialog, [contenteditable]"));
}
