/** Formats values in a unit. Units have Grafana's IDs, so that any chart can become a dashboard's panel. */

import { DASH, dateTime, longDuration, threeDigits } from "../format";

export type Format = (value: number | null) => string;

type Digits = (value: number) => string;
type Unit = (value: number, digits: Digits) => string;

const SI = ["", "k", "M", "G", "T", "P", "E"];
const IEC = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];

/** `size` is how many of `symbol` the value 1 stands for. */
const scaled =
  (symbol: string, prefixes = SI, size = 1): Unit =>
  (value, digits) => {
    const [base, whole] = [prefixes === IEC ? 1_024 : 1_000, value * size];
    // Values that round up to the next prefix use it: 999.9 k becomes 1 M.
    const power = Math.max(
      prefixes.findLastIndex((_, at) => Math.abs(whole) >= base ** at * 0.9995),
      0,
    );
    return `${digits(whole / base ** power)} ${prefixes[power]}${symbol}`.replace(/ (?=\/|$)/, "");
  };

const suffixed =
  (suffix: string, size = 1): Unit =>
  (value, digits) =>
    `${digits(value * size)}${suffix}`;

const percent =
  (size: number): Unit =>
  (value, digits) =>
    value > 0 && value * size < 0.001 ? "< 0.001 %" : suffixed(" %", size)(value, digits);

const counted =
  (noun: string): Unit =>
  (value, digits) =>
    `${scaled("")(value, digits)} ${noun}`;

const time =
  (size: number): Unit =>
  (value, digits) => {
    const seconds = Math.abs(value * size);
    if (seconds >= 120) return `${value < 0 ? "-" : ""}${longDuration(seconds)}`;
    const power = seconds === 0 ? 0 : [0, 1, 2, 3].find((at) => at === 3 || seconds * 1_000 ** at >= 0.9995)!;
    return `${digits(value * size * 1_000 ** power)} ${["s", "ms", "µs", "ns"][power]}`;
  };

const flag =
  (on: string, off: string): Unit =>
  (value) =>
    value ? on : off;
const date: Unit = (millis) => (Math.abs(millis) < 8e15 ? dateTime(millis / 1_000, "local") : `${millis}`);
const fromNow: Unit = (millis) => {
  const seconds = (Date.now() - millis) / 1_000;
  return seconds < 0 ? `in ${longDuration(-seconds)}` : `${longDuration(seconds)} ago`;
};
const exact = suffixed("");

export const UNITS = new Map<string, Unit>(
  Object.entries({
    none: exact,
    string: exact,
    locale: (value: number) => value.toLocaleString("en"),
    short: scaled(""),
    sishort: scaled(""),
    percent: percent(1),
    percentunit: percent(100),
    ns: time(1e-9),
    µs: time(1e-6),
    ms: time(1e-3),
    s: time(1),
    m: time(60),
    h: time(3_600),
    d: time(86_400),
    dtdurations: time(1),
    dtdurationms: time(1e-3),
    bytes: scaled("B", IEC),
    kbytes: scaled("B", IEC, 2 ** 10),
    mbytes: scaled("B", IEC, 2 ** 20),
    gbytes: scaled("B", IEC, 2 ** 30),
    decbytes: scaled("B"),
    deckbytes: scaled("B", SI, 1e3),
    decmbytes: scaled("B", SI, 1e6),
    decgbytes: scaled("B", SI, 1e9),
    bits: scaled("b", IEC),
    decbits: scaled("b"),
    Bps: scaled("B/s"),
    KBs: scaled("B/s", SI, 1e3),
    MBs: scaled("B/s", SI, 1e6),
    binBps: scaled("B/s", IEC),
    bps: scaled("b/s"),
    binbps: scaled("b/s", IEC),
    cps: scaled("/s"),
    pps: counted("p/s"),
    ops: counted("ops/s"),
    opm: counted("ops/min"),
    reqps: counted("req/s"),
    rps: counted("rd/s"),
    wps: counted("wr/s"),
    iops: counted("io/s"),
    eps: counted("evt/s"),
    mps: counted("msg/s"),
    hertz: scaled("Hz"),
    watt: scaled("W"),
    volt: scaled("V"),
    amp: scaled("A"),
    joule: scaled("J"),
    celsius: suffixed(" °C"),
    rotrpm: suffixed(" rpm"),
    bool: flag("True", "False"),
    bool_yes_no: flag("Yes", "No"),
    bool_on_off: flag("On", "Off"),
    dateTimeAsIso: date,
    dateTimeAsLocal: date,
    dateTimeFromNow: fromNow,
  }),
);

/** The IDs of the units that the SQL API reports. */
const SQL_UNITS = new Map(
  Object.entries({ us: "µs", s: "s", bytes: "decbytes", "bytes/s": "Bps", "%": "percentunit" }),
);

/** The node reports "%" both for ratios, from 0 to 1, and for Percentage(), from 0 to 100. */
export function unitOfColumn(unit: string, sql: string): string {
  if (unit === "%" && /percentage\s*\(/i.test(sql)) return /_ratio\b/i.test(sql) ? "short" : "percent";
  return SQL_UNITS.get(unit) ?? (unit.endsWith("/s") ? "cps" : "short");
}

const significant: Digits = (value) =>
  value && Math.abs(value) < 0.1 ? `${Number(value.toPrecision(2))}` : threeDigits(value);

/** An unknown unit becomes a suffix. Without `decimals`, numbers have three significant digits. */
export function formatIn(unit = "short", decimals?: number): Format {
  const digits: Digits =
    decimals === undefined ? significant : (value) => value.toFixed(Math.min(Math.max(decimals, 0), 12));
  const known = UNITS.get(unit || "short");
  const text: Unit =
    known ??
    (unit.startsWith("prefix:")
      ? (value) => unit.slice("prefix:".length) + digits(value)
      : suffixed(` ${unit.replace(/^suffix:\s*/, "")}`));
  return (value) => (value === null || !Number.isFinite(value) ? DASH : text(value, digits));
}
