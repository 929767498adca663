/** Failed requests, and the exceptions in logs and spans. */

import { explore, pageRequest } from "../shared/api/page";
import type { Time } from "../shared/state/url";

export const loadFailures = (time: Time, filter: string, signal: AbortSignal) =>
  explore("failures", pageRequest(time, filter), signal);

export const loadExceptions = (time: Time, filter: string, signal: AbortSignal) =>
  explore("exceptions", pageRequest(time, filter), signal);
