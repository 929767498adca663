/**
 * The part of Grafana's JSON model that the UI reads, and its layout. The node checks the structure, and
 * lists what is ignored (node/src/documents). Edits keep all other fields.
 */

import type { Language } from "../../shared/charts/query";

export interface Position {
  x: number;
  y: number;
  w: number;
  h: number;
}

export type DataSource = { type?: string; uid?: string } | string | null;

export interface Target {
  refId?: string;
  datasource?: DataSource;
  expr?: string;
  sql?: string;
  /** TraceQL. */
  query?: string;
  legendFormat?: string;
  format?: string;
  instant?: boolean;
  range?: boolean;
  queryType?: string;
  /** The minimum step. */
  interval?: string;
  limit?: number;
  maxLines?: number;
  hide?: boolean;
}

export interface Mapping {
  type: string;
  options?: Record<string, unknown>;
}

export interface FieldConfig {
  unit?: string;
  decimals?: number | null;
  min?: number | null;
  max?: number | null;
  displayName?: string;
  noValue?: string;
  color?: { mode?: string; fixedColor?: string };
  thresholds?: { mode?: string; steps?: { color?: string; value?: number | null }[] };
  mappings?: Mapping[];
  links?: { title?: string; url?: string }[];
  custom?: {
    drawStyle?: string;
    fillOpacity?: number;
    stacking?: { mode?: string; group?: string | false };
    transform?: string;
    lineStyle?: { fill?: string };
    hideFrom?: { viz?: boolean };
    hidden?: boolean;
    thresholdsStyle?: { mode?: string };
    axisLabel?: string;
    axisPlacement?: string;
    cellOptions?: { type?: string };
  };
}

export interface Override {
  matcher: { id: string; options?: unknown };
  properties?: { id: string; value?: unknown }[];
}

export interface Transformation {
  id: string;
  disabled?: boolean;
  options?: {
    byField?: string;
    mode?: string;
    excludeByName?: Record<string, boolean>;
    includeByName?: Record<string, boolean>;
    indexByName?: Record<string, number>;
    renameByName?: Record<string, string>;
    regex?: string;
    renamePattern?: string;
    include?: { names?: string[]; pattern?: string };
    exclude?: { names?: string[]; pattern?: string };
    sort?: { field?: string; desc?: boolean }[];
    limitField?: number | string;
  };
}

export interface Panel {
  id?: number;
  type?: string;
  title?: string;
  description?: string;
  gridPos?: Partial<Position>;
  datasource?: DataSource;
  targets?: Target[];
  interval?: string;
  maxDataPoints?: number;
  fieldConfig?: { defaults?: FieldConfig; overrides?: Override[] };
  transformations?: Transformation[];
  options?: {
    legend?: { calcs?: string[]; showLegend?: boolean; displayMode?: string };
    reduceOptions?: { calcs?: string[]; fields?: string };
    sortBy?: { displayName?: string; desc?: boolean }[];
    colorMode?: string;
    graphMode?: string;
    textMode?: string;
    content?: string;
    mode?: string;
    yAxis?: { unit?: string };
    mergeValues?: boolean;
    showValue?: string;
  };
  /** The variable for each of whose values the panel or row is drawn. */
  repeat?: string | null;
  /** "v" puts the copies below each other. */
  repeatDirection?: string;
  maxPerRow?: number;
  /** Set in the copies that older exports contain. */
  repeatPanelId?: number;
  /** Of rows. A collapsed one contains its panels; an open one precedes them. */
  collapsed?: boolean;
  panels?: Panel[];
  /** Of the panel types before Grafana 7. */
  yaxes?: { format?: string }[];
  seriesOverrides?: { alias?: string; yaxis?: number }[];
  format?: string;
  valueName?: string;
  stack?: boolean;
  content?: string;
}

export interface Variable {
  name: string;
  type: string;
  label?: string;
  /** 2 hides it. */
  hide?: number;
  datasource?: DataSource;
  query?: string | { query?: string; label?: string; stream?: string };
  regex?: string;
  sort?: number;
  multi?: boolean;
  includeAll?: boolean;
  allValue?: string | null;
  current?: { text?: string | string[]; value?: string | string[] };
  /** Whether an interval has the option "auto", which divides the range into `auto_count` steps. */
  auto?: boolean;
  auto_count?: number;
  auto_min?: string;
}

/** A query for events. Older exports have its text in `expr`, and newer ones in `target`. */
export interface Annotation {
  name?: string;
  builtIn?: number;
  enable?: boolean;
  /** Hides its switch. */
  hide?: boolean;
  iconColor?: string;
  datasource?: DataSource;
  expr?: string;
  target?: Target;
  step?: string;
  titleFormat?: string;
  textFormat?: string;
  /** Separated by commas. */
  tagKeys?: string;
  /** Whether a value is the event's time, in Unix milliseconds. Older exports have "on". */
  useValueForTime?: boolean | string;
  /** The panels that show it, or that do not. */
  filter?: { exclude?: boolean; ids?: number[] };
}

export interface Model {
  uid?: string;
  title: string;
  description?: string;
  time?: { from: string; to: string };
  refresh?: string | boolean;
  panels?: Panel[];
  templating?: { list?: Variable[] };
  annotations?: { list?: Annotation[] };
}

/** A row and its panels. The first section has no row. */
export interface Section {
  row?: Panel;
  panels: Panel[];
}

export const COLUMNS = 24;
/** Taller panels would only be a way to hang the page. */
const HEIGHT_MAX = 60;

export const PANEL_TYPES = {
  timeseries: "Time series",
  stat: "Stat",
  gauge: "Gauge",
  bargauge: "Bar gauge",
  table: "Table",
  heatmap: "Heat map",
  "state-timeline": "State timeline",
  logs: "Logs",
  text: "Text",
};
export type PanelType = keyof typeof PANEL_TYPES;

export const SUBSTITUTES = new Map<string, PanelType>([
  ["graph", "timeseries"],
  ["singlestat", "stat"],
  ["table-old", "table"],
  ["piechart", "bargauge"],
  ["barchart", "bargauge"],
  ["status-history", "state-timeline"],
]);

/** How a panel is drawn; undefined if it is not. */
export const typeOf = ({ type = "" }: Panel) =>
  Object.hasOwn(PANEL_TYPES, type) ? (type as PanelType) : SUBSTITUTES.get(type);

/** The types of Grafana's data sources. */
export const SOURCES: Record<Language, string> = {
  promql: "prometheus",
  logql: "loki",
  traceql: "tempo",
  sql: "metaflow-datasource",
};

/** The first data source that names a type decides. Undefined if the node has nothing like it. */
export function languageOf(...sources: (DataSource | undefined)[]): Language | undefined {
  for (const source of sources) {
    const [type, name] = typeof source === "string" ? [undefined, source] : [source?.type, source?.uid];
    if (type && type !== "datasource")
      return (Object.keys(SOURCES) as Language[]).find((it) => SOURCES[it] === type);
    if (/loki/i.test(name ?? "")) return "logql";
  }
  return "promql";
}

export const textOf = ({ expr, sql, query }: Target, language: Language) =>
  `${(language === "sql" ? sql : language === "traceql" ? query : expr) ?? ""}`;

/** The UIDs are those of deploy/grafana, so that an export works there. */
export function newTarget(language: Language, text: string): Target {
  const uid = language === "sql" ? "metaflow" : `metaflow-${SOURCES[language]}`;
  const field = language === "sql" ? "sql" : language === "traceql" ? "query" : "expr";
  return { datasource: { type: SOURCES[language], uid }, [field]: text };
}

export const refIdOf = ({ refId }: Target, index: number) => refId ?? String.fromCharCode(65 + index);

export function positionOf({ gridPos }: Panel): Position {
  const within = (value: unknown, usual: number, least: number, most: number) =>
    Math.min(Math.max(Math.round(typeof value === "number" ? value : usual), least), most);
  const w = within(gridPos?.w, COLUMNS / 2, 1, COLUMNS);
  const [x, y] = [within(gridPos?.x, 0, 0, COLUMNS - w), within(gridPos?.y, 0, 0, Infinity)];
  return { x, y, w, h: within(gridPos?.h, 8, 1, HEIGHT_MAX) };
}

export const inReadingOrder = (panels: Panel[]) =>
  panels.toSorted((a, b) => positionOf(a).y - positionOf(b).y || positionOf(a).x - positionOf(b).x);

/** Moves each panel up as far as it fits, as Grafana does, so that none overlap. */
export function packed(
  panels: Panel[],
  heightOf = (panel: Panel) => positionOf(panel).h,
): (Position & { panel: Panel })[] {
  const bottoms = Array<number>(COLUMNS).fill(0);
  return inReadingOrder(panels).map((panel) => {
    const [{ x, w }, h] = [positionOf(panel), heightOf(panel)];
    const y = Math.max(...bottoms.slice(x, x + w));
    bottoms.fill(y + h, x, x + w);
    return { panel, x, y, w, h };
  });
}

export function sectionsOf({ panels }: Model): Section[] {
  const sections: Section[] = [{ panels: [] }];
  for (const panel of inReadingOrder(panels ?? [])) {
    if (panel.type === "row") sections.push({ row: panel, panels: [...(panel.panels ?? [])] });
    else sections.at(-1)!.panels.push(panel);
  }
  return sections;
}

/** The reverse of `sectionsOf`. Panels without an ID of their own get one. */
export function withSections(model: Model, sections: Section[]): Model {
  const all = sections.flatMap(({ row, panels }) => (row ? [row, ...panels] : panels));
  const ids = new Set<number>();
  let [top, lastId] = [0, Math.max(0, ...all.map(({ id }) => Number(id) || 0))];
  const placed = (panel: Panel, gridPos: Position): Panel => {
    const id = panel.id && !ids.has(panel.id) ? panel.id : ++lastId;
    ids.add(id);
    return { ...panel, id, gridPos };
  };
  const panels = sections.flatMap(({ row, panels }) => {
    const heading = row && placed(row, { x: 0, y: top++, w: COLUMNS, h: 1 });
    const places = packed(panels);
    const own = places.map(({ panel, ...place }) => placed(panel, { ...place, y: top + place.y }));
    if (heading?.collapsed) return [{ ...heading, panels: own }];
    top += Math.max(0, ...places.map(({ y, h }) => y + h));
    return heading ? [{ ...heading, panels: [] }, ...own] : own;
  });
  return { ...model, panels };
}

/** Adds a panel after the others: beside the last if there is room. */
export function append({ panels }: Section, panel: Panel) {
  const { w, h } = positionOf(panel);
  const last = inReadingOrder(panels).map(positionOf).at(-1) ?? { x: 0, y: 0, w: 0, h: 0 };
  const fits = last.x + last.w + w <= COLUMNS;
  panels.push({
    ...panel,
    gridPos: { x: fits ? last.x + last.w : 0, y: fits ? last.y : last.y + last.h, w, h },
  });
}

/** Grafana writes regular expressions with or without slashes. Without, they match the whole text. */
export function regexOf(text: string): RegExp {
  const [, source, flags = ""] = /^\/(.*)\/([gimsy]*)$/s.exec(text) ?? [];
  return source === undefined ? new RegExp(`^${text}$`) : new RegExp(source, flags.replace(/[gy]/g, ""));
}
