/** The palette of series, and colors for canvas drawing, which does not support CSS variables. */

/** A variable such as `--accent`, or any other color, as a CSS value. */
export const cssColor = (name: string) => (name.startsWith("--") ? `var(${name})` : name);

/** Resolves a color for this element in the current theme. */
export function color(element: Element, name: string): string {
  const probe = document.createElement("i");
  probe.style.color = cssColor(name);
  element.append(probe);
  const resolved = getComputedStyle(probe).color;
  probe.remove();
  return resolved;
}

/** Adds opacity to a resolved, opaque color: `rgb(1, 2, 3)` becomes `rgba(1, 2, 3, 0.1)`. */
export const faded = (resolved: string, opacity: number) =>
  resolved.startsWith("rgb")
    ? resolved.replace(/^rgb\((.*)\)$/, `rgba($1, ${opacity})`)
    : resolved.replace(/\)$/, ` / ${opacity})`);

/** The number of `--series-N` in style.css. */
const NAMED_COLORS = 5;

/** After the named colors, hues turn by the golden angle, which keeps neighbors apart. */
export function seriesColor(index: number): string {
  if (index < NAMED_COLORS) return `--series-${index + 1}`;
  const [hue, shade] = [Math.round((index * 137.5 + 20) % 360), (index % 3) * 0.06];
  return `light-dark(oklch(${0.52 + shade} 0.13 ${hue}), oklch(${0.82 - shade} 0.11 ${hue}))`;
}
