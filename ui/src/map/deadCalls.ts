/** Keeps services that are down on the map. */

import type { QueryResult, Row } from "../shared/api/rows";

/** Marks the map's calls to dead services as failing, and adds those that are missing. */
export function withDeadCalls(calls: QueryResult, dead: Row[]): QueryResult {
  const servers = new Set(dead.map(({ server }) => server));
  const isMissing = (call: Row) =>
    !calls.rows.some((it) => it.client === call.client && it.server === call.server);
  const missing = dead
    .filter(isMissing)
    .map((call) => ({ ...call, requests: 0, rate: 0, errors: 1, server_errors: 1 }));
  const marked = calls.rows.map((row) =>
    servers.has(row.server) ? { ...row, server_errors: row.requests! } : row,
  );
  return { ...calls, rows: [...missing, ...marked] };
}
