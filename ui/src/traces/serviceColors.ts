/** Service colors. */

const COLOR_COUNT = 9;

/**
 * Maps services to CSS variables from style.css, on all of which `--text` is legible. They are assigned in
 * order, because the first ones are the easiest to tell apart.
 */
export const serviceColors = (names: Iterable<string>) =>
  new Map([...new Set(names)].map((name, at) => [name, `--service-${(at % COLOR_COUNT) + 1}`]));
