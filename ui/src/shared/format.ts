/** Human-readable formatting of numbers, durations and times. Missing values render as a dash. */

type Maybe = number | null | undefined;

export const DASH = "–";

const isKnown = (value: Maybe): value is number => typeof value === "number" && Number.isFinite(value);

/** Three significant digits without trailing zeros: 1.23, 12.3, 123. */
export function threeDigits(value: number): string {
  const decimals = Math.abs(value) >= 99.95 ? 0 : Math.abs(value) >= 9.995 ? 1 : 2;
  return value.toFixed(decimals).replace(/\.0+$|(\.\d*[1-9])0+$/, "$1");
}

function scaled(value: number, steps: [number, string][]): string {
  // Values that round up to the next unit use it: 999.9 k becomes 1 M.
  const [size, unit] = steps.find(([size]) => Math.abs(value) >= size * 0.9995) ?? steps[steps.length - 1]!;
  return `${threeDigits(value / size)}${unit}`;
}

/** Formats 1234 as "1.23 k". */
export function amount(value: Maybe): string {
  if (!isKnown(value)) return DASH;
  if (value !== 0 && Math.abs(value) < 0.01) return value > 0 ? "< 0.01" : "> -0.01";
  return scaled(value, [
    [1e9, " G"],
    [1e6, " M"],
    [1e3, " k"],
    [1, ""],
  ]);
}

/** Formats 0.0123 as "1.23 %". */
export function percent(share: Maybe): string {
  if (!isKnown(share)) return DASH;
  if (share > 0 && share < 0.0001) return "< 0.01 %";
  return `${threeDigits(share * 100)} %`;
}

/** Formats microseconds: 1500 becomes "1.5 ms". */
export function duration(micros: Maybe): string {
  if (!isKnown(micros)) return DASH;
  if (Math.abs(micros) >= 120e6) return longDuration(micros / 1e6);
  return scaled(micros, [
    [1e6, " s"],
    [1e3, " ms"],
    [1, " µs"],
  ]);
}

/** Round tick interval for an axis with at most five ticks: 20 for a length of 87. */
export function roundStep(length: number): number {
  const size = 10 ** Math.floor(Math.log10(length / 4));
  return ([1, 2, 5].find((step) => step * size * 5 >= length) ?? 10) * size;
}

/** Formats a signed offset in microseconds: "+1.5 ms" or "−1.5 ms". */
export const offset = (micros: number) => `${micros < 0 ? "−" : "+"}${duration(Math.abs(micros))}`;

/** Formats seconds: 3700 becomes "1 h 1 min". */
export function longDuration(seconds: number): string {
  const steps: [number, string][] = [
    [86_400, "d"],
    [3_600, "h"],
    [60, "min"],
    [1, "s"],
  ];
  const first = steps.findIndex(([size]) => seconds >= size);
  if (first < 0) return "0 s";
  let rest = Math.round(seconds);
  const words = steps.slice(first, first + 2).map(([size, unit]) => {
    const count = Math.floor(rest / size);
    rest -= count * size;
    return count ? `${count} ${unit}` : "";
  });
  return words.filter(Boolean).join(" ");
}

export function bytes(value: Maybe): string {
  if (!isKnown(value)) return DASH;
  return scaled(value, [
    [1e12, " TB"],
    [1e9, " GB"],
    [1e6, " MB"],
    [1e3, " kB"],
    [1, " B"],
  ]);
}

const numbers = new Intl.NumberFormat("en", { maximumFractionDigits: 3 });

/** Formats a value in a unit reported by the API, such as "us" or "bytes/s". */
export function inUnit(value: number | null, unit: string): string {
  if (value === null) return DASH;
  switch (unit) {
    case "us":
      return duration(value);
    case "bytes":
      return bytes(value);
    case "bytes/s":
      return `${bytes(value)}/s`;
    case "%":
      return percent(value);
    default:
      return numbers.format(value);
  }
}

type Zone = "local" | "UTC";

const formats = new Map<string, Intl.DateTimeFormat>();

function dated(seconds: number, zone: Zone, options: Intl.DateTimeFormatOptions): string {
  const key = zone + JSON.stringify(options);
  let format = formats.get(key);
  if (!format) {
    const timeZone = zone === "UTC" ? "UTC" : undefined;
    format = new Intl.DateTimeFormat("sv-SE", { ...options, timeZone });
    formats.set(key, format);
  }
  return format.format(seconds * 1000);
}

/** Formats Unix seconds as "14:03:07". */
export const clockTime = (seconds: number, zone: Zone) =>
  dated(seconds, zone, { hour: "2-digit", minute: "2-digit", second: "2-digit" });

/** Formats Unix microseconds as "14:03:07.250". */
export const preciseTime = (micros: number, zone: Zone) =>
  `${clockTime(Math.floor(micros / 1e6), zone)}.${`${Math.floor(micros / 1e3) % 1000}`.padStart(3, "0")}`;

/** Formats Unix seconds as "2026-12-24 14:03:07". */
export const dateTime = (seconds: number, zone: Zone) =>
  dated(seconds, zone, { dateStyle: "short", timeStyle: "medium" });

/** Formats Unix seconds as "2026-12-24". */
export const date = (seconds: number, zone: Zone) => dateTime(seconds, zone).slice(0, 10);

/** Whether a list with these Unix microseconds shows dates: unless all are of today. */
export function needsDates(micros: number[], zone: Zone, now = Date.now() / 1_000): boolean {
  const ends = micros.length ? [Math.min(...micros), Math.max(...micros)] : [];
  return ends.some((end) => date(end / 1e6, zone) !== date(now, zone));
}

/** Formats one of a list's Unix microseconds as a `preciseTime`, after its date if the list `needsDates`. */
export function listTimes(all: { time: number }[], zone: Zone): (micros: number) => string {
  const hasDates = needsDates(
    all.map(({ time }) => time),
    zone,
  );
  return (micros) => `${hasDates ? `${date(micros / 1e6, zone)} ` : ""}${preciseTime(micros, zone)}`;
}

/** Beyond this age, a time of day could be taken for today's. */
const UNDATED_SECONDS = 12 * 3_600;

/** Formats Unix seconds as a `clockTime` if they are recent, and otherwise as a `dateTime`. */
export const pastTime = (seconds: number, zone: Zone, now = Date.now() / 1_000) =>
  (now - seconds < UNDATED_SECONDS ? clockTime : dateTime)(seconds, zone);

/** Formats a range of Unix seconds. Its end has a date only if that differs from the start's. */
export function period({ from, to }: { from: number; to: number }, zone: Zone, start = pastTime): string {
  const [first, last] = date(from, zone) === date(to, zone) ? [start, clockTime] : [dateTime, dateTime];
  return `${first(from, zone)} – ${last(to, zone)}`;
}
