/** What only log lines have: patterns, levels and colors. */

export const WILDCARD = "<_>";

/** A text without a terminal's colors and other control sequences. */
export const decolorized = (text: string) =>
  text
    .split("\x1b[")
    .map((part, at) => (at ? part.replace(/^[ -?]*[@-~]/, "") : part))
    .join("");

/** The CSS class for a level. */
export const toneOf = (level: string) => ({ fatal: "bad", error: "bad", warn: "warn" })[level] ?? "quiet";
