/** Client-side navigation for internal links. Clicks with a modifier key keep their default behavior. */

import { pageAt } from "../shared/page/pages";
import { view } from "../shared/state/view.svelte";
import type { Entry } from "./navigation";

export function followLink(event: MouseEvent) {
  if (event.defaultPrevented || event.button !== 0) return;
  if (event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  const link = (event.target as Element).closest("a");
  const href = link?.getAttribute("href");
  if (!href?.startsWith("/") || link?.target || link?.hasAttribute("download")) return;
  event.preventDefault();
  view.go(href);
}

/** The filter carries over to every page that supports one. The page lists what does not carry over. */
export function entryLink({ path }: Entry): string {
  const hasFilter = pageAt(path.split("/")[0]!)?.uses.includes("filter");
  return view.link(`/${path}`, hasFilter ? view.keeping("filter") : view.keeping());
}
