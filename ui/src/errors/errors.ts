/** Failed requests, and the exceptions in logs and spans. */

import { explore, pageRequest } from "../shared/api/page";
import type { Time } from "../shared/state/url";

export const loadFailures = (time: Time, filter: string, signal: AbortSignal) =>
  explore("failures", pageRequest(time, filter), signal);

export const loadExceptions = (time: Time, filter: string, signal: AbortSignal) =>
  explore("exceptions", pageRequest(time, filter), signal);

/** Splits a stack trace into lines, and marks the frames of libraries and runtimes. */
export function stackLines(stack: string): { line: string; isLibrary: boolean }[] {
  const LIBRARY = /-packages\/|\/lib\/python|node_modules|node:|\/pkg\/mod\/|\bat (java|jdk|sun|System)\./;
  let isLibrary = false;
  return stack
    .trimEnd()
    .split("\n")
    .map((line) => {
      // Python follows a frame with its source code.
      const isSource = /^ {4}(?!\s*at )/.test(line);
      isLibrary = LIBRARY.test(line) || (isLibrary && isSource);
      return { line, isLibrary };
    });
}
