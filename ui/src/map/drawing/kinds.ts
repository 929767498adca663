/** Icons for the kinds of service, as SVG paths of 16 by 16 pixels. */

import type { Kind } from "../map";

export const KINDS: Record<Kind, string> = {
  service: "M8 1l6 3.5v7L8 15l-6-3.5v-7zM2 4.5L8 8l6-3.5M8 8v7",
  client: "M2 2.5h12v8.5H2zM5 14h6M8 11v3",
  database: "M2 3.5a6 2.2 0 1 0 12 0a6 2.2 0 1 0-12 0v9a6 2.2 0 0 0 12 0v-9M2 8a6 2.2 0 0 0 12 0",
  cache: "M9 1L3 9h4.5L7 15l6-8H8.5z",
  queue: "M1.5 4v8M5 4v8M8.5 4v8M11 8h4M13 6l2 2l-2 2",
  external: "M1.5 8a6.5 6.5 0 1 0 13 0a6.5 6.5 0 1 0-13 0h13M8 1.5c-4 4-4 9 0 13c4-4 4-9 0-13",
};
