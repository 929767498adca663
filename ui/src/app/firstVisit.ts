/** Leads the first visit to the commands that add data. */

import { arrivals } from "../cluster/arrivals";
import { view } from "../shared/state/view.svelte";

/** Call if there were no recent requests. It does nothing once the user has gone to any page. */
export async function welcomeIfEmpty(signal: AbortSignal) {
  if (view.page) return;
  const { agents, tables } = await arrivals(signal);
  if (!agents && !tables.length && !view.page) view.go(view.link("/add-data"), { replace: true });
}
