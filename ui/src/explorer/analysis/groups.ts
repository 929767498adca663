/** Rows grouped by any fields. */

import { explore } from "../../shared/api/page";
import { duration } from "../../shared/format";
import { selectionRequest } from "../request";
import { LOGS, type Selection, type Signal } from "../signals";

const count = (value?: number | null) => (value ?? 0).toLocaleString("en");

/** `key` names it in the URL. */
const MEASURES = [
  { key: "found", field: "count", name: "Count", format: count },
  { key: "failed", field: "errors", name: "Errors", format: count },
  { key: "p50", field: "p50", name: "p50", format: duration },
  { key: "p95", field: "p95", name: "p95", format: duration },
  { key: "p99", field: "p99", name: "p99", format: duration },
  { key: "total", field: "total", name: "Total time", format: duration },
] as const;

export const measuresOf = (signal: Signal) => MEASURES.slice(0, signal === LOGS ? 2 : undefined);

/** The node sorts, because it returns only the first groups. */
export function loadGroups(selection: Selection, fields: string[], rank: string, abort: AbortSignal) {
  const measure = measuresOf(selection.signal).find(({ key }) => key === rank.replace("-", ""));
  const order = measure ? rank.replace(measure.key, measure.field) : "";
  return explore("groups", { ...selectionRequest(selection), fields, order }, abort);
}
