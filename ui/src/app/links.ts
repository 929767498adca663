/** Client-side navigation for internal links. Clicks with a modifier key keep their default behavior. */

import { view } from "../shared/state/view.svelte";

export function followLink(event: MouseEvent) {
  if (event.defaultPrevented || event.button !== 0) return;
  if (event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  const link = (event.target as Element).closest("a");
  const href = link?.getAttribute("href");
  if (!href?.startsWith("/") || link?.target || link?.hasAttribute("download")) return;
  event.preventDefault();
  view.go(href);
}
