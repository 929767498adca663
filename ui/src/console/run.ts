/** Runs a console query. An invalid query is returned as a result with the error position, not thrown. */

import { ApiError, post } from "../shared/api/client";
import type { Value } from "../shared/api/rows";
import type { ResponseOf } from "../shared/api/types";
import { queryError, type QueryError } from "./editor/completion";
import type { Result } from "./result/result";

export interface RunOutcome {
  result?: Result;
  queryError?: QueryError;
  seconds: number;
}

export const timezone = () => Intl.DateTimeFormat().resolvedOptions().timeZone;

export async function run(sql: string, signal: AbortSignal): Promise<RunOutcome> {
  const started = performance.now();
  const seconds = () => (performance.now() - started) / 1000;
  try {
    const { DESCRIPTION: notes, result } = await post<ResponseOf<"query">>(
      "/v1/query/",
      { sql, timezone: timezone() },
      signal,
    );
    const columns = result.columns.map((name, at) => {
      const { label_type: kind = "tag", unit = "" } = result.schemas[at] ?? {};
      return { name, kind, unit };
    });
    return {
      result: { columns, rows: result.values as Value[][], notes: notes ? notes.split("; ") : [] },
      seconds: seconds(),
    };
  } catch (error) {
    if (!(error instanceof ApiError) || error.status !== 400) throw error;
    return { queryError: queryError(error.message), seconds: seconds() };
  }
}
