/** Resolves colors from style.css for canvas drawing, which does not support CSS variables. */

/** Resolves a variable such as `--accent` for this element in the current theme. */
export function color(element: Element, name: string): string {
  const probe = document.createElement("i");
  probe.style.color = `var(${name})`;
  element.append(probe);
  const resolved = getComputedStyle(probe).color;
  probe.remove();
  return resolved;
}

/** Adds opacity to a resolved color: `rgb(1, 2, 3)` becomes `rgba(1, 2, 3, 0.1)`. */
export const faded = (resolved: string, opacity: number) =>
  resolved.replace(/^rgb\((.*)\)$/, `rgba($1, ${opacity})`);
