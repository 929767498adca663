/** Whether the current page shows results that lack some regions. */

import { isStorageLag } from "../state/freshness.svelte";
import type { Schema } from "./types";

class Partial {
  /** The node's description of the last partial result; empty if there was none. */
  message = $state("");

  /** Records a response. A complete one changes nothing, because other panels may still show partial data. */
  record(response: unknown) {
    const message = (response as { partial?: Schema["Partial"] } | null)?.partial?.message;
    // Another banner may say that storage is behind, and then that message is not shown.
    if (message && !(this.message && isStorageLag(message))) this.message = message;
  }

  /** Call when all data is about to be refetched. */
  clear() {
    this.message = "";
  }
}

export const partial = new Partial();
