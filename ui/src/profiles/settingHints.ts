/** Tells from a service's profile which of the agent's settings would show more of it. */

/** By the frame that the agent reports for a runtime into which it has loaded nothing. */
const SETTINGS = {
  "[JVM code]":
    "This service runs Java. To see its TLS, its calls across threads and its methods, add it to " +
    "`ebpf.java_agent` in its host's agent.toml.",
  "[Node.js code]":
    "This service runs Node.js. To link its calls after timers and file I/O, and to see its functions, add " +
    "it to `ebpf.nodejs_agent` in its host's agent.toml.",
};

/** The settings that would show more of a service with these functions in its profile. */
export const settingHints = (functions: string[]) =>
  Object.entries(SETTINGS)
    .filter(([frame]) => functions.includes(frame) && !functions.includes("[newly compiled code]"))
    .map(([, hint]) => hint);
