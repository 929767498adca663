/** Draws rows and panels once for each value of a variable. The model keeps only the originals. */

import type { Bindings } from "./interpolate";
import { COLUMNS, inReadingOrder, positionOf, sectionsOf, type Model, type Panel } from "./model";

/** Each copy runs its own queries. */
const COPIES_MAX = 100;
const PER_ROW = 4;

export interface RepeatedSection {
  row?: Panel;
  bindings: Bindings;
  /** Each panel with its own bindings. Their `y` only orders them, and is unique. */
  panels: Map<Panel, Bindings>;
}

const originals = (model: Model) =>
  sectionsOf(model)
    .filter(({ row }) => !row?.repeatPanelId)
    .map(({ row, panels }) => ({ row, panels: panels.filter(({ repeatPanelId }) => !repeatPanelId) }));

/** The names of the variables that something is repeated for. */
export const repeatedNames = (panels: (Panel | undefined)[]): string[] =>
  panels.flatMap((panel) =>
    panel ? [...(panel.repeat ? [panel.repeat] : []), ...repeatedNames(panel.panels ?? [])] : [],
  );

/** What to tell the user about variables with more values than there are copies. */
export const cutRepeats = (names: string[], bindings: Bindings) =>
  [...new Set(names)].flatMap((name) => {
    const count = bindings.get(name)?.values.length ?? 0;
    return count > COPIES_MAX
      ? `Only the first ${COPIES_MAX} of the ${count} values of $${name} have panels.`
      : [];
  });

/** The bindings of each copy: at least one. */
export function scopesOf(panel: Panel | undefined, bindings: Bindings): Bindings[] {
  const name = panel?.repeat ?? "";
  const binding = bindings.get(name);
  if (!binding?.values.length) return [bindings];
  return binding.values.slice(0, COPIES_MAX).map((value, at) => {
    const texts = [binding.texts?.[at] ?? value];
    return new Map(bindings).set(name, { ...binding, values: [value], texts, all: undefined });
  });
}

/** As in Grafana, copies that are side by side share the dashboard's whole width. */
function copiesOf(panel: Panel, bindings: Bindings) {
  const scopes = scopesOf(panel, bindings);
  const isAcross = bindings.has(panel.repeat ?? "") && panel.repeatDirection !== "v";
  const perRow = Math.min(
    scopes.length,
    Math.max(Math.floor(Number(panel.maxPerRow) || PER_ROW), 1),
    COLUMNS,
  );
  const w = Math.floor(COLUMNS / perRow);
  return scopes.map((scope, at) => ({
    panel,
    scope,
    position: { ...positionOf(panel), ...(isAcross && { x: (at % perRow) * w, w }) },
  }));
}

export const repeated = (model: Model, all: Bindings): RepeatedSection[] =>
  originals(model).flatMap(({ row, panels }) =>
    scopesOf(row, all).map((bindings) => {
      const copies = inReadingOrder(panels).flatMap((panel) => copiesOf(panel, bindings));
      const placed = copies.map(({ panel, scope, position }, y): [Panel, Bindings] => [
        { ...panel, gridPos: { ...position, y } },
        scope,
      ]);
      return { row, bindings, panels: new Map(placed) };
    }),
  );
