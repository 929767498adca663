/** API token, stored for the lifetime of the tab. */

import { clock } from "../state/clock.svelte";

class Token {
  #value = $state(sessionStorage.getItem("token") ?? "");
  /** Why the node requires a new token; empty if it does not. */
  wanted = $state("");

  /** Whether a token has been entered in this tab. */
  get isSet(): boolean {
    return this.#value !== "";
  }

  get header(): Record<string, string> {
    return this.#value ? { Authorization: `Bearer ${this.#value}` } : {};
  }

  /** Stores a new token and refetches all data. */
  set(value: string) {
    this.#value = value.trim();
    sessionStorage.setItem("token", this.#value);
    this.wanted = "";
    clock.refresh();
  }
}

export const token = new Token();
