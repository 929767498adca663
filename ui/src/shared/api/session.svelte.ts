/** Who is logged in. The session itself is a cookie that scripts cannot read. */

import type { Schema } from "./types";

class Session {
  status = $state.raw<Schema["SessionStatus"]>();
  /** Whether the node has refused a request for lack of a login. */
  isLoginRequired = $state(false);
  /** Why the last login failed. */
  error = $state("");
}

export const session = new Session();
