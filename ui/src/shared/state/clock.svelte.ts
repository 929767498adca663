/** Auto-refresh timer and server clock offset. */

import { startUnit, type Time } from "./url";
import { view } from "./view.svelte";

/** Ranges up to an hour change visibly within seconds. */
const refreshSeconds = (time: Time) => ("last" in time && time.last <= 3_600 ? 10 : 60);

/** After a slow load, the next refresh waits this many times as long, which leaves the store to others. */
const REST_FACTOR = 3;
const REST_MS_MAX = 60_000;
/** Faster loads have their rest between two refreshes anyway, and a live tail's would never end. */
const SLOW_MS = 2_500;

class Clock {
  /** Incremented on each auto-refresh; resources that read it refetch. */
  tick = $state(0);
  /** Incremented on each manual refresh. */
  refreshes = $state(0);
  isPaused = $state(false);
  /** Number of requests in flight. Auto-refresh waits for them to finish. */
  waiting = 0;
  /** By `performance.now()`, the time before which each part of the page must not be refreshed. */
  #rests = new Map<AbortSignal, number>();
  /** How far the node's clock is ahead of the browser's. */
  #aheadSeconds = 0;
  #isSynced = false;

  constructor() {
    let waited = 0;
    setInterval(() => {
      waited += 1;
      const isMoving = "last" in view.time && !this.isPaused && !document.hidden && this.waiting === 0;
      const isRested = [...this.#rests.values()].every((until) => until <= performance.now());
      if (isMoving && isRested && waited >= refreshSeconds(view.time)) {
        waited = 0;
        this.tick += 1;
      }
    }, 1_000);
  }

  refresh() {
    this.refreshes += 1;
  }

  /** Postpones auto-refresh after a load that took this long, unless its data is replaced or removed. */
  restAfter(tookMs: number, signal: AbortSignal) {
    if (tookMs < SLOW_MS) return;
    this.#rests.set(signal, performance.now() + Math.min(REST_FACTOR * tookMs, REST_MS_MAX));
    signal.addEventListener("abort", () => this.#rests.delete(signal));
  }

  /** Syncs with the node's clock, using a response's Date header. */
  sync(date: string | null) {
    const ahead = (Date.parse(date ?? "") - Date.now()) / 1000;
    // Ignore small offsets: the header has one-second resolution and includes network latency.
    this.#aheadSeconds = Math.abs(ahead) > 3 ? ahead : 0;
    // The initial queries used the wrong clock.
    if (!this.#isSynced && this.#aheadSeconds) this.refresh();
    this.#isSynced = true;
  }

  /** The node's current time, in Unix seconds. */
  now(): number {
    return Date.now() / 1000 + this.#aheadSeconds;
  }

  /** Resolves a time range to absolute timestamps. */
  range(time: Time): { from: number; to: number } {
    if (!("last" in time)) return time;
    const to = this.now();
    const unit = startUnit(time.last);
    return { from: unit === 1 ? to - time.last : Math.floor((to - time.last) / unit) * unit, to };
  }
}

export const clock = new Clock();
