/**
 * View state, stored entirely in the URL: path, time range, filter and page-specific parameters such as sort
 * order. A copied URL reproduces the view.
 */

import { changed, readTime, timeParameters, type Time } from "./url";

type Changes = Record<string, string | undefined>;

class View {
  #url = $state.raw(new URL(location.href));

  /** "services" in /services?last=1h */
  readonly page = $derived(this.#url.pathname.split("/")[1] ?? "");
  /** "nginx" in /service/nginx */
  readonly subject = $derived(decode(this.#url.pathname.split("/").slice(2).join("/")));
  readonly time: Time = $derived(readTime(this.#url.searchParams));
  /** See api/filter.ts. */
  readonly filter = $derived(this.#url.searchParams.get("filter") ?? "");

  /** Scroll position to restore after Back or Forward; 0 for a new page. */
  scrolled = 0;

  constructor() {
    addEventListener("popstate", ({ state }: PopStateEvent) => {
      this.scrolled = (state as { scrolled?: number } | null)?.scrolled ?? 0;
      this.#url = new URL(location.href);
    });
  }

  /** Reads a URL parameter. */
  get(name: string): string {
    return this.#url.searchParams.get(name) ?? "";
  }

  /** Updates URL parameters. `replace` keeps frequent changes, such as typing, out of the history. */
  set(changes: Changes, { replace = false } = {}) {
    const url = new URL(this.#url);
    url.search = changed(url.searchParams, changes).toString();
    if (url.href !== this.#url.href) this.#open(url, replace);
  }

  setTime(time: Time) {
    this.set(timeParameters(time));
  }

  /** URL of another page. Only the time range and the given parameters carry over. */
  link(path: string, parameters: Changes = {}): string {
    const query = changed(new URLSearchParams(), { ...timeParameters(this.time), ...parameters }).toString();
    return query ? `${path}?${query}` : path;
  }

  /** URL of the current page with some parameters changed. */
  linkHere(changes: Changes): string {
    const query = changed(this.#url.searchParams, changes).toString();
    return query ? `${this.#url.pathname}?${query}` : this.#url.pathname;
  }

  go(href: string, { replace = false } = {}) {
    this.#open(new URL(href, this.#url), replace);
  }

  #open(url: URL, replace: boolean) {
    if (replace) history.replaceState(history.state, "", url);
    else {
      history.replaceState({ scrolled: scrollY }, "");
      history.pushState(null, "", url);
    }
    this.scrolled = 0;
    this.#url = url;
  }
}

function decode(text: string): string {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

export const view = new View();

/** URL of a service's page. */
export const serviceLink = (name: string) => view.link(`/service/${encodeURIComponent(name)}`);

/** URL of a host's page. */
export const hostLink = (name: string, parameters: Changes = {}) =>
  view.link(`/hosts/${encodeURIComponent(name)}`, parameters);
