/** Live tail of requests. */

import { untrack } from "svelte";

import { ApiError, open } from "../../shared/api/client";
import { session } from "../../shared/api/session.svelte";
import type { Schema } from "../../shared/api/types";
import { clock } from "../../shared/state/clock.svelte";
import type { Entry } from "../list/list";
import { identity, liveRequest, withObservation, type Call } from "./live";

const ROWS_MAX = 2_000;
/** Number of recent requests to remember (a few seconds' worth) for deduplicating observations. */
const SEEN_MAX = 10_000;
/** Batch rendering so that a busy cluster does not overload the browser. */
const RENDER_INTERVAL_MS = 300;
const RETRY_INTERVAL_MS = 2_000;
/** The node sends a keepalive every five seconds. Without this timeout, a dead host would go unnoticed. */
const IDLE_TIMEOUT_MS = 16_000;

export class Tail {
  /** Newest first. */
  rows = $state.raw<Entry[]>([]);
  failure = $state.raw<ApiError>();
  /** Warning about dropped requests or unreachable nodes. */
  note = $state("");
  /** The latest requests by their identity, the oldest first. */
  #known = new Map<string, Entry>();
  #hasChanged = false;
  #count = 0;

  /** Handles one line of the stream. */
  #take(line: string) {
    const parsed = JSON.parse(line) as Schema["LiveLine"];
    if ("dropped" in parsed) {
      this.note = `${parsed.dropped.requests} requests arrived too fast to display. Narrow the filter.`;
    } else if ("missing" in parsed) {
      const { node_id, address, reason } = parsed.missing;
      this.note = `Node ${node_id} (${address}) is unavailable: ${reason}.`;
    }
    if (!("time" in parsed)) return;
    const call: Call = parsed;
    const key = identity(call) ?? `${this.#count}`;
    const known = this.#known.get(key);
    this.#known.set(key, known ? withObservation(known, call) : liveRequest(call, `${this.#count++}`));
    if (this.#known.size > SEEN_MAX) this.#known = new Map([...this.#known].slice(SEEN_MAX / 2));
    this.#hasChanged = true;
  }

  #show() {
    if (!this.#hasChanged || clock.isPaused) return;
    this.rows = [...this.#known.values()].slice(-ROWS_MAX).reverse();
    this.#hasChanged = false;
  }

  async #read(filter: string, signal: AbortSignal) {
    const search = new URLSearchParams({ filter, lenient: "true" });
    const response = await open(`/v1/observe?${search}`, { signal });
    this.failure = undefined;
    const reader = response.body!.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (;;) {
      const silence = setTimeout(() => {
        this.failure = new ApiError("The live stream timed out.", "Reconnecting.");
        void reader.cancel();
      }, IDLE_TIMEOUT_MS);
      const { done, value } = await reader.read().finally(() => clearTimeout(silence));
      if (done) return;
      const lines = (rest + value).split("\n");
      rest = lines.pop() ?? "";
      for (const line of lines) if (line) this.#take(line);
    }
  }

  /** Reads the stream until aborted, reconnecting after errors and node restarts. */
  async follow(filter: string, signal: AbortSignal) {
    const showing = setInterval(() => this.#show(), RENDER_INTERVAL_MS);
    signal.addEventListener("abort", () => clearInterval(showing));
    while (!signal.aborted) {
      try {
        // Do not retry while the user is being prompted to log in.
        if (!session.isLoginRequired) await this.#read(filter, signal);
      } catch (error) {
        if (signal.aborted) return;
        this.failure =
          error instanceof ApiError
            ? error
            : new ApiError("The live stream was interrupted.", "Reconnecting.");
      }
      await new Promise((resolve) => setTimeout(resolve, RETRY_INTERVAL_MS));
    }
  }
}

/** Call during component initialization. The stream restarts when `filter` changes. */
export function tail(filter: () => string): { readonly current: Tail | undefined } {
  let current = $state.raw<Tail>();
  $effect(() => {
    const wanted = filter();
    const abort = new AbortController();
    const next = new Tail();
    current = next;
    // State read by `follow` must not rerun this effect.
    untrack(() => void next.follow(wanted, abort.signal));
    return () => {
      abort.abort();
      current = undefined;
    };
  });
  return {
    get current() {
      return current;
    },
  };
}
