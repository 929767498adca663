/** Who is logged in. The session itself is a cookie that scripts cannot read. */

import type { Schema } from "./types";

/** Each includes those before it. */
const ROLES: Schema["Role"][] = ["viewer", "editor", "admin"];

class Session {
  status = $state.raw<Schema["SessionStatus"]>();
  /** Whether the node has refused a request for lack of a login. */
  isLoginRequired = $state(false);
  /** Why the last login failed. */
  error = $state("");

  /** Whether to offer what needs this role. While the user's is unknown, the node decides. */
  may(role: Schema["Role"]): boolean {
    return ROLES.indexOf(this.status?.role ?? "admin") >= ROLES.indexOf(role);
  }
}

export const session = new Session();
