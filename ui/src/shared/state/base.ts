/**
 * The path under which a reverse proxy serves the node, such as "/metaflow"; usually empty. The node writes
 * it into index.html. `view.link` and the API client prepend it.
 */
export const BASE = (
  globalThis.document?.querySelector<HTMLMetaElement>("meta[name=base-path]")?.content ?? "/"
).replace(/\/$/, "");
