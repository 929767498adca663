/** How a panel displays a field: its defaults and overrides, value mappings, thresholds and colors. */

import type { Value } from "../../shared/api/rows";
import type { Threshold } from "../../shared/charts/lines";
import { formatIn } from "../../shared/charts/units";
import { inText, trusted, type Bindings } from "./interpolate";
import { regexOf, type FieldConfig, type Mapping, type Panel } from "./model";
import type { Field } from "./queries";

type Names = { mode?: string; names?: string[] } | undefined;

export const MATCHERS = new Map<string, (options: unknown, field: Field) => boolean>([
  ["byName", (name, field) => name === field.name],
  [
    "byNames",
    (it, { name }) => Boolean((it as Names)?.names?.includes(name)) !== ((it as Names)?.mode === "exclude"),
  ],
  ["byRegexp", (pattern, { name }) => regexOf(`${pattern}`).test(name)],
  ["byFrameRefID", (id, { refId }) => id === refId],
  ["byType", (type, { kind }) => type === kind],
]);

/** The panel's settings for a field, with its final name in `displayName`. */
export function configOf(
  panel: Panel,
  field: Field,
  bindings: Bindings,
): FieldConfig & { displayName: string } {
  const { defaults, overrides } = panel.fieldConfig ?? {};
  const isRight = panel.seriesOverrides?.some(
    ({ alias = "", yaxis }) =>
      yaxis === 2 && (alias.startsWith("/") ? regexOf(alias).test(field.name) : alias === field.name),
  );
  const unit = defaults?.unit || panel.yaxes?.[isRight ? 1 : 0]?.format || panel.format || field.unit;
  let config: FieldConfig = { ...defaults, unit };
  if (isRight) config.custom = { ...config.custom, axisPlacement: "right" };
  for (const { matcher, properties } of overrides ?? []) {
    if (!MATCHERS.get(matcher.id)?.(matcher.options, field)) continue;
    for (const { id, value } of properties ?? []) {
      const custom = id.startsWith("custom.") && {
        custom: { ...config.custom, [id.slice("custom.".length)]: value },
      };
      config = { ...config, ...(custom || { [id]: value }) };
    }
  }
  const displayName = config.displayName
    ? inText(`${config.displayName}`, withField(bindings, field))
    : field.name;
  return { ...config, displayName };
}

/** Adds Grafana's variables for a field. */
export function withField(bindings: Bindings, { name, labels = {} }: Field): Bindings {
  const all = new Map(bindings).set("__field.name", trusted(name)).set("__series.name", trusted(name));
  for (const [label, value] of Object.entries(labels))
    all.set(`__field.labels.${label}`, { values: [value] });
  return all;
}

export const formatOf = ({ unit, decimals }: FieldConfig) =>
  formatIn(`${unit ?? ""}`, typeof decimals === "number" ? decimals : undefined);

const NAMED = {
  green: "--good",
  red: "--bad",
  orange: "--series-2",
  yellow: "--warn-fill",
  blue: "--series-1",
  purple: "--series-4",
};
const LITERAL = /^(#[\da-f]{3,8}|rgba?\([\d\s.,]+\))$/i;

/** A color for lines and bars that is visible in both themes. Anything but a color is dropped. */
export function lineColor(color = ""): string | undefined {
  // The lightness is scaled rather than clamped, so that shades of one hue stay apart.
  const shade = (least: number) => `oklch(from ${color} calc(${least} + 0.65 * l) min(c, 0.15) h / 1)`;
  if (LITERAL.test(color)) return `light-dark(${shade(0.15)}, ${shade(0.3)})`;
  return Object.entries(NAMED).find(([name]) => `${color}`.endsWith(name))?.[1];
}

function channelsOf(literal: string): [number, number, number] {
  const parts = literal.startsWith("#")
    ? literal
        .match(literal.length < 7 ? /\w/g : /\w\w/g)!
        .map((digits) => parseInt(digits.padEnd(2, digits), 16))
    : literal.match(/[\d.]+/g)?.map(Number);
  const [red = 0, green = 0, blue = 0] = parts ?? [];
  return [red, green, blue];
}

/** Thin lines whose RGB values are closer than this look the same. */
const DISTANCE_MIN = 60;

/** Whether two colors are meant to differ, but hardly do. */
export function areConfusable(a: string, b: string): boolean {
  if (a === b || !LITERAL.test(a) || !LITERAL.test(b)) return false;
  const other = channelsOf(b);
  return Math.hypot(...channelsOf(a).map((value, at) => value - other[at]!)) < DISTANCE_MIN;
}

/** The theme's color for the status that a color stands for. Unlike the color itself, it is legible. */
export function statusColor(color = ""): string | undefined {
  if (!LITERAL.test(color)) return /orange|yellow/.test(color) ? "--warn" : lineColor(color);
  const [red, green, blue] = channelsOf(color);
  if (Math.max(red, green, blue) - Math.min(red, green, blue) < 30) return undefined;
  if (blue >= red && blue >= green) return "--series-1";
  return green > red ? "--good" : green - blue > (red - blue) / 4 ? "--warn" : "--bad";
}

export interface Bounds {
  min: number;
  max: number;
}

/** The ends of a gauge. `values` are all that the panel shows. */
export function boundsOf({ min, max, unit }: FieldConfig, values: (number | null)[]): Bounds {
  const whole = unit === "percent" ? 100 : unit === "percentunit" ? 1 : 0;
  const [least, most] = [Math.min, Math.max].map((pick) =>
    values.reduce<number>((a, b) => pick(a, b ?? 0), 0),
  );
  return { min: min ?? least!, max: max ?? (whole || most!) };
}

export const shareOf = (value: number | null, { min, max }: Bounds) =>
  Math.min(Math.max(((value ?? min) - min) / (max - min || 1), 0), 1);

/** Ascending. The first is the base, at minus infinity. */
export function thresholdsOf({ thresholds }: FieldConfig, { min, max }: Bounds): Threshold[] {
  const absolute = (value: number) =>
    thresholds?.mode === "percentage" ? min + ((max - min) * value) / 100 : value;
  return (thresholds?.steps ?? []).map(({ color, value }, at) => ({
    value: at === 0 || typeof value !== "number" ? -Infinity : absolute(value),
    color: statusColor(color),
  }));
}

type Mapped = { text?: string; color?: string } | undefined;

function mapped({ type, options = {} }: Mapping, value: Value): Mapped {
  const { from, to, pattern, match, result } = options as {
    from?: number;
    to?: number;
    pattern?: string;
    match?: string;
    result: Mapped;
  };
  if (type === "value")
    return Object.hasOwn(options, `${value}`) ? (options[`${value}`] as Mapped) : undefined;
  if (type === "special")
    return (value === null ? /null|nan/ : value === "" ? /empty/ : /^$/).test(`${match}`)
      ? result
      : undefined;
  if (type === "range" && typeof value === "number")
    return value >= (from ?? -Infinity) && value <= (to ?? Infinity) ? result : undefined;
  if (type !== "regex" || value === null || !regexOf(`${pattern}`).test(`${value}`)) return undefined;
  return { ...result, text: result?.text && `${value}`.replace(regexOf(`${pattern}`), result.text) };
}

export const mappingOf = (value: Value, { mappings }: FieldConfig) =>
  mappings?.map((mapping) => mapped(mapping, value)).find(Boolean);

export function display(value: Value, config: FieldConfig, bounds: Bounds): { text: string; color?: string } {
  const mapping = mappingOf(value, config);
  const plain =
    typeof value === "string" ? value : (value === null && config.noValue) || formatOf(config)(value);
  const step =
    typeof value === "number" ? thresholdsOf(config, bounds).findLast((it) => value >= it.value) : undefined;
  const color = config.color?.mode === "fixed" ? statusColor(config.color.fixedColor) : step?.color;
  return { text: `${mapping?.text || plain}`, color: statusColor(mapping?.color) ?? color };
}
