/** Reactive data fetching: refetches when a dependency changes and on every refresh tick. */

import { clock } from "../state/clock.svelte";
import { ApiError } from "./client";

/** Retry interval while the node is unreachable or not ready. */
export const RETRY_INTERVAL_MS = 4_000;
export const isRetryable = ({ status }: { status: number }) => [0, 429, 503].includes(status);

export class Resource<T> {
  /** The latest data. Retained while refetching and after a failed refetch. */
  data = $state.raw<T>();
  failure = $state.raw<ApiError>();
  isLoading = $state(true);
  /** Time of the latest successful fetch, in Unix seconds. */
  updatedAt = $state(0);
}

/**
 * Call during component initialization. State that `load` reads before its first `await` is tracked:
 *
 *     const services = createResource((signal) => query(statement(view.time, view.filter), signal));
 *
 * Set `live: false` for expensive queries and for views that should not change while being read; these
 * refetch only on a state change or a manual refresh. `load` may call `early` with a partial result, which
 * is displayed if there is no data yet.
 */
export function createResource<T>(
  load: (signal: AbortSignal, early: (part: T) => void) => Promise<T>,
  { live = true } = {},
): Resource<T> {
  const state = new Resource<T>();
  let attempts = $state(0);
  $effect(() => {
    void [clock.refreshes, attempts];
    if (live) void clock.tick;
    let again: ReturnType<typeof setTimeout> | undefined;
    const [abort, started] = [new AbortController(), performance.now()];
    state.isLoading = true;
    clock.waiting += 1;
    const early = (part: T) => {
      if (abort.signal.aborted || state.data !== undefined) return;
      state.data = part;
      state.updatedAt = clock.now();
    };
    load(abort.signal, early)
      .then(
        (data) => {
          if (abort.signal.aborted) return;
          // A timeout does not count, so that a page recovers as soon as its node does.
          clock.restAfter(performance.now() - started, abort.signal);
          state.data = data;
          state.updatedAt = clock.now();
          state.failure = undefined;
          state.isLoading = false;
        },
        (error: unknown) => {
          if (abort.signal.aborted) return;
          state.failure = toApiError(error);
          if (isRetryable(state.failure)) again = setTimeout(() => (attempts += 1), RETRY_INTERVAL_MS);
          state.isLoading = false;
        },
      )
      .finally(() => (clock.waiting -= 1));
    return () => {
      clearTimeout(again);
      abort.abort();
    };
  });
  return state;
}

/** Anything other than an ApiError is a bug in the UI. */
function toApiError(error: unknown): ApiError {
  if (error instanceof ApiError) return error;
  console.error(error);
  return new ApiError(`Failed to process the response: ${error}`, "Reload the page.", 500);
}
