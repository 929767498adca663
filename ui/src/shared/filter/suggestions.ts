/** Completion of tag names and values in the filter. */

import { explore, pageRequest } from "../api/page";
import type { ResponseOf, Schema } from "../api/types";
import type { Time } from "../state/url";
import type { Scope } from "./filter";

export type Suggestion = Schema["Suggestion"];

/** The text before and after the caret. */
export interface Caret {
  before: string;
  after: string;
}

const SHOWN_MAX = 12;

/** Finding the attributes that are in use takes a query, so it is done once. */
const cache = new Map<Scope, Promise<ResponseOf<"explore_fields">>>();

export function fieldNames(scope: Scope) {
  const known = cache.get(scope) ?? explore("fields", { scope });
  cache.set(scope, known);
  known.catch(() => cache.delete(scope));
  return known;
}

export const complete = ({ before, after }: Caret, scope: Scope, time: Time, signal: AbortSignal) =>
  explore("completion", { ...pageRequest(time, before), scope, after }, signal);

/** All names that start with a text. */
export async function namesLike(typed: string, scope: Scope): Promise<Suggestion[]> {
  const isOffered = ({ label }: Suggestion) => label.startsWith(typed.toLowerCase()) && !/_str$/.test(label);
  return (await fieldNames(scope)).fields.filter(isOffered).slice(0, SHOWN_MAX);
}
