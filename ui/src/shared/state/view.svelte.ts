/**
 * View state, stored entirely in the URL: path, time range, filter and page-specific parameters such as sort
 * order. A copied URL reproduces the view.
 */

import { term, withoutTerm } from "../filter/filter";
import { BASE } from "./base";
import { changed, DROPPED, readTime, SELECTOR_TAGS, timeParameters, type Time } from "./url";

type Changes = Record<string, string | undefined>;

/** The parameters that limit a page besides its time range and the selector, and how to describe them. */
const SELECTION = {
  filter: (text: string) => `the filter ${text}`,
  pattern: (text: string) => `the pattern ${text}`,
  box: () => "the selection in the chart",
  q: () => "the edited query",
};

class View {
  #url = $state.raw(new URL(location.href));

  readonly #path = $derived(this.#url.pathname.slice(BASE.length));

  /** "services" in /services?last=1h */
  readonly page = $derived(this.#path.split("/")[1] ?? "");
  /** "nginx" in /service/nginx */
  readonly subject = $derived(decode(this.#path.split("/").slice(2).join("/")));
  readonly #timeText = $derived(JSON.stringify(readTime(this.#url.searchParams)));
  /** Stays the same object while other parameters change, so that they cause no refetch. */
  readonly time = $derived(JSON.parse(this.#timeText) as Time);
  readonly #selectorTerms = $derived(
    SELECTOR_TAGS.filter((tag) => this.get(tag)).map((tag) => term(tag, this.get(tag))),
  );
  /** The selected environment and namespace, as a filter. */
  readonly selector = $derived(this.#selectorTerms.join(" "));
  /** What the filter box shows. */
  readonly typedFilter = $derived(this.get("filter"));
  /** What queries are limited to. Links omit the selector's part of it. */
  readonly filter = $derived(`${this.selector} ${this.typedFilter}`.trim());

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
    url.search = this.#changed(url.searchParams, changes).toString();
    if (url.href !== this.#url.href) this.#open(url, replace);
  }

  setTime(time: Time) {
    this.set(timeParameters(time));
  }

  /** URL of another page. Only the time range, the selector and the given parameters carry over. */
  link(path: string, parameters: Changes = {}): string {
    const selected = Object.fromEntries(SELECTOR_TAGS.map((tag) => [tag, this.get(tag)]));
    const all = { ...timeParameters(this.time), ...selected, ...parameters };
    const query = this.#changed(new URLSearchParams(), all).toString();
    return BASE + (query ? `${path}?${query}` : path);
  }

  /** The parameters for a link that keeps these parts of the selection, and lists the others as dropped. */
  keeping(...kept: (keyof typeof SELECTION)[]): Changes {
    const lost = Object.entries(SELECTION).filter(
      ([name]) => this.get(name) && !kept.some((it) => it === name),
    );
    return {
      ...Object.fromEntries(kept.map((name) => [name, this.get(name)])),
      [DROPPED]: lost.map(([name, describe]) => describe(this.get(name))).join(", "),
    };
  }

  /** URL of the current page with some parameters changed. */
  linkHere(changes: Changes): string {
    const query = this.#changed(this.#url.searchParams, changes).toString();
    return query ? `${this.#url.pathname}?${query}` : this.#url.pathname;
  }

  /** Takes the result of `link` or `linkHere`. */
  go(href: string, { replace = false } = {}) {
    this.#open(new URL(href, this.#url), replace);
  }

  #changed(parameters: URLSearchParams, changes: Changes): URLSearchParams {
    if (!this.selector || !changes.filter) return changed(parameters, changes);
    return changed(parameters, {
      ...changes,
      filter: this.#selectorTerms.reduce(withoutTerm, changes.filter),
    });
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
export const serviceLink = (name: string, parameters: Changes = {}) =>
  view.link(`/service/${encodeURIComponent(name)}`, parameters);

/** URL of a host's page. */
export const hostLink = (name: string, parameters: Changes = {}) =>
  view.link(`/hosts/${encodeURIComponent(name)}`, parameters);
