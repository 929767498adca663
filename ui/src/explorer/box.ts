/** A selection within the explorer's chart, which the list is limited to and compared with the rest. */

/** Every bound is optional. */
export interface Box {
  /** Unix seconds. */
  from?: number;
  to?: number;
  /** Microseconds. */
  least?: number;
  most?: number;
  onlyErrors?: boolean;
}

/** Encodes a selection as `1700000000-1700000060_1000-5000`: time range, then latency range or `errors`. */
export function boxText({ from, to, least, most, onlyErrors }: Box): string {
  const part = (low?: number, high?: number) => `${low ?? ""}-${high ?? ""}`;
  return `${part(from, to)}_${onlyErrors ? "errors" : part(least, most)}`;
}

/** Returns undefined for malformed input. */
export function parseBox(text: string): Box | undefined {
  const found = /^(\d*)-(\d*)_(?:(errors)|(\d*)-(\d*))$/.exec(text);
  if (!found || !/\d|e/.test(text)) return undefined;
  const [from, to, , least, most] = found.slice(1).map((part) => (part ? Number(part) : undefined));
  return { from, to, least, most, onlyErrors: Boolean(found[3]) };
}
