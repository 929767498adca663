/** Links within the explorer and out of it. */

import { term, withTerm } from "../shared/filter/filter";
import { around } from "../shared/state/url";
import { view } from "../shared/state/view.svelte";

/** A trace is looked up by its ID within this many seconds of one of its rows. */
const TRACE_SECONDS = 300;

/** A request's ID has its time in it, so its link keeps the page's time range. */
export const traceLink = ({ trace, time }: { trace: string; time: number }) =>
  view.link(
    `/trace/${encodeURIComponent(trace)}`,
    /^(live|\d+)-\d+-/.test(trace) ? {} : around(time, TRACE_SECONDS),
  );

/** This page with further terms in the filter. */
export const narrowed = (terms: string[], changes: Record<string, string | undefined> = {}) =>
  view.linkHere({ filter: terms.reduce(withTerm, view.filter), ...changes });

export const excluding = (tag: string, value: string) => `-${term(tag, value)}`;

/** A URL parameter that lists fields, with one added or removed. */
export const toggled = (tags: string[], tag: string) =>
  (tags.includes(tag) ? tags.filter((one) => one !== tag) : [...tags, tag]).join(",");
