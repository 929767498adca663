/** Service colors, stable across traces except for hash collisions. */

const COLOR_COUNT = 12;
/** On a collision, step to a distant hue. */
const STEP = 5;

function hash(text: string): number {
  let value = 7;
  for (const letter of text) value = (value * 31 + letter.codePointAt(0)!) >>> 0;
  return value % COLOR_COUNT;
}

/** Maps services to CSS variables from style.css. `--text` is legible on all of them. */
export function serviceColors(names: Iterable<string>): Map<string, string> {
  const taken = new Set<number>();
  const colors = new Map<string, string>();
  for (const name of new Set(names)) {
    let place = hash(name);
    while (taken.has(place) && taken.size < COLOR_COUNT) place = (place + STEP) % COLOR_COUNT;
    taken.add(place);
    colors.set(name, `--service-${place + 1}`);
  }
  return colors;
}
