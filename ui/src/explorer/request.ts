/** The part of a request that all of the explorer's endpoints share. */

import { pageRequest } from "../shared/api/page";
import type { Schema } from "../shared/api/types";
import type { Selection } from "./signals";

export function selectionRequest({ signal, time, filter, pattern, box }: Selection) {
  const area = box && { ...box, onlyErrors: undefined, only_errors: Boolean(box.onlyErrors) };
  return { signal: signal.name, ...pageRequest(time, filter), pattern, area: area as Schema["ChartArea"] };
}
