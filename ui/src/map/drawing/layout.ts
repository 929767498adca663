/**
 * Deterministic layered graph layout that places clients to the left of their servers.
 *
 * Cycles are broken first. Each box then goes in the column after its rightmost caller, and edge crossings
 * are reduced by moving boxes to the mean height of their neighbors (the barycenter heuristic).
 */

export type Call = [client: string, server: string];

export interface Layout {
  /** Names by column (left to right), then by row (top to bottom). */
  columns: string[][];
  /** Identifies the input graph. */
  key: string;
}

/** Number of passes over all columns; more bring little improvement. */
const SWEEPS = 12;

/**
 * Lays out the call graph. Given the previous layout, existing boxes keep their order where possible, and
 * nothing moves if the graph is unchanged.
 */
export function layout(names: string[], calls: Call[], previous?: Layout): Layout {
  const known = new Set(names);
  const used = calls.filter(
    ([client, server]) => client !== server && known.has(client) && known.has(server),
  );
  const key = [[...known].sort(), used.map((call) => call.join("\t")).sort()].flat().join("\n");
  if (previous?.key === key) return previous;

  const row = new Map(previous?.columns.flatMap((column) => column.map((name, at) => [name, at] as const)));
  const order = [...known].sort(
    (a, b) => (row.get(a) ?? Infinity) - (row.get(b) ?? Infinity) || (a < b ? -1 : 1),
  );
  const columns: string[][] = [];
  for (const [name, column] of columnsOf(order, used)) (columns[column] ??= []).push(name);
  return { columns: reduceCrossings(columns, used), key };
}

/** Assigns each box a column, preserving the given order. */
function columnsOf(order: string[], calls: Call[]): Map<string, number> {
  const place = new Map(order.map((name, at) => [name, at]));
  const servers = grouped(calls.toSorted((a, b) => place.get(a[1])! - place.get(b[1])!));
  const called = new Set(calls.map(([, server]) => server));
  const forward: Call[] = [];
  // Depth-first search. Back edges close a cycle and are dropped.
  const state = new Map<string, "open" | "done">();
  const sorted: string[] = [];
  const visit = (name: string) => {
    if (state.has(name)) return;
    state.set(name, "open");
    for (const server of servers.get(name) ?? []) {
      if (state.get(server) === "open") continue;
      forward.push([name, server]);
      visit(server);
    }
    state.set(name, "done");
    sorted.push(name);
  };
  // Visit entry points first, so that cycles are broken far from where requests enter.
  for (const name of order) if (!called.has(name)) visit(name);
  for (const name of order) visit(name);

  const next = grouped(forward);
  const columns = new Map(order.map((name) => [name, 0]));
  for (const name of sorted.toReversed()) {
    const after = columns.get(name)! + 1;
    for (const server of next.get(name) ?? []) columns.set(server, Math.max(columns.get(server)!, after));
  }
  // Move each box without callers to the right, next to its nearest callee.
  for (const name of order) {
    const first = Math.min(...(next.get(name) ?? []).map((server) => columns.get(server)!));
    if (!called.has(name) && Number.isFinite(first)) columns.set(name, first - 1);
  }
  return columns;
}

/** Reduces crossings by moving boxes toward the mean height of their neighbors, in alternating sweeps. */
function reduceCrossings(columns: string[][], calls: Call[]): string[][] {
  const servers = grouped(calls);
  const clients = grouped(calls.map(([client, server]) => [server, client]));
  const height = new Map<string, number>();
  // Columns are centered, so heights are relative to the middle.
  const measure = (column: string[]) =>
    column.forEach((name, at) => height.set(name, at - (column.length - 1) / 2));
  let result = columns;
  result.forEach(measure);
  for (let sweep = 0; sweep < SWEEPS; sweep += 1) {
    const isForward = sweep % 2 === 0;
    const sides = isForward ? clients : servers;
    const wanted = (name: string) => {
      const heights = (sides.get(name) ?? []).map((neighbor) => height.get(neighbor)!);
      return heights.length ? heights.reduce((sum, one) => sum + one, 0) / heights.length : height.get(name)!;
    };
    const swept = (isForward ? result : result.toReversed()).map((column) => {
      const means = new Map(column.map((name) => [name, wanted(name)]));
      const sorted = column.toSorted((a, b) => means.get(a)! - means.get(b)!);
      measure(sorted);
      return sorted;
    });
    result = isForward ? swept : swept.toReversed();
  }
  return result;
}

function grouped(pairs: Call[]): Map<string, string[]> {
  const found = new Map<string, string[]>();
  for (const [from, to] of pairs) {
    const known = found.get(from);
    if (known) known.push(to);
    else found.set(from, [to]);
  }
  return found;
}
