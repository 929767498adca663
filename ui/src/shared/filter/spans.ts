/** Applies a filter on requests to the table `spans`, whose tags are those of the span's own side. */

import { conditions, toSql, type Comparison } from "./filter";

const RENAMED = new Map([
  ["response_duration", "duration"],
  ["response_exception", "status_message"],
  ["user_agent", "`attribute.user_agent.original`"],
  ["`attribute.span.name`", "span_name"],
  ["`attribute.span.kind`", "span_kind_str"],
]);
const OF_PEER = new Map([
  ["auto_service", "peer_service"],
  ["auto_instance", "peer_instance"],
  ["host", "peer_host"],
  ["ip", "peer_ip"],
]);
/** What only agents observe. */
const OBSERVED =
  /^(x_request|syscall|tunnel|socket|sidecar|version|referer|http_|waiting)|_(length|result|class)$/;

export const spanColumn = (column: string) => RENAMED.get(column) ?? column;

function onSpans(comparison: Comparison): string {
  const on = (column: string) => toSql({ ...comparison, column });
  const column = spanColumn(comparison.column);
  if (OBSERVED.test(column)) return "0 = 1";
  if (column.startsWith("`attribute.")) {
    return `(${on(column)} OR ${on(column.replace("attribute", "resource"))})`;
  }
  const [, base, side, quote] = /^(.*)_([01])(`?)$/.exec(column) ?? [];
  if (!base) return on(column);
  const isPeer = `observation_point = '${side === "0" ? "s-app" : "c-app"}'`;
  const peer = OF_PEER.get(base);
  return `(NOT ${isPeer} AND ${on(base + quote)}${peer ? ` OR ${isPeer} AND ${on(peer)}` : ""})`;
}

export const spanConditions = (filter: string) => conditions(filter, "spans", onSpans);
