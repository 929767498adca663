/** The conditions that a diagnosis gives to services, and how they are shown. */

import type { Schema } from "./types";

/** What a health indicator shows. */
export type State = "failing" | "errors" | "fine";

export type Condition = Schema["State"];

/** The worst first. `light` is the indicator's color. */
export const CONDITIONS: Record<Condition, { name: string; light: State | "unknown"; about: string }> = {
  down: { name: "down", light: "failing", about: "Is being called, but responds to nothing" },
  failing: {
    name: "failing",
    light: "failing",
    about: "Has more errors than usual or than its objective allows",
  },
  slow: { name: "slow", light: "errors", about: "Takes much longer than usual or than its objective allows" },
  behind: { name: "behind", light: "errors", about: "Consumes messages more slowly than they are published" },
  at_risk: {
    name: "at risk",
    light: "errors",
    about: "Will soon run out of disk space, memory or descriptors",
  },
  no_data: { name: "no data", light: "unknown", about: "Its steady requests have ended" },
  healthy: { name: "healthy", light: "fine", about: "Has no open incident" },
};
