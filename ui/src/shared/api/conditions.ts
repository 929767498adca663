/** The conditions that a diagnosis gives to services, and how they are shown. */

import type { Schema } from "./types";

/** What a health indicator shows. */
export type State = "failing" | "errors" | "fine";

export type Condition = Schema["State"];

/** The worst first. `light` is the indicator's color. */
export const CONDITIONS: Record<Condition, { name: string; light: State | "unknown"; about: string }> = {
  down: { name: "down", light: "failing", about: "Is being called, but responds to nothing" },
  failing: { name: "failing", light: "failing", about: "Has more errors or timeouts than usual" },
  slow: { name: "slow", light: "errors", about: "Takes at least twice as long as usual" },
  no_data: { name: "no data", light: "unknown", about: "Its steady requests have ended" },
  healthy: { name: "healthy", light: "fine", about: "Is like in its recent past" },
};
