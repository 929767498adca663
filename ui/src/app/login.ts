/** Logs in and out. */

import { get, open } from "../shared/api/client";
import { session } from "../shared/api/session.svelte";
import type { Schema } from "../shared/api/types";
import { clock } from "../shared/state/clock.svelte";
import { view } from "../shared/state/view.svelte";

export async function loadSession() {
  // The pages report an unreachable node.
  session.status = await get<Schema["SessionStatus"]>("/v1/session").catch(() => undefined);
}

/** Takes a token, or the code of a login link. */
export async function logIn(token: string) {
  const headers = { "Content-Type": "application/json" };
  try {
    await open("/v1/session", { method: "POST", headers, body: JSON.stringify({ token: token.trim() }) });
  } catch (error) {
    session.error = (error as Error).message;
    return;
  }
  await loadSession();
  session.error = "";
  session.isLoginRequired = false;
  clock.refresh();
}

/** Logs in if the URL is a login link. Its code is in the fragment, which reaches no server's log. */
export async function followLoginLink() {
  const code = new URLSearchParams(location.hash.slice(1)).get("login");
  if (!code) return;
  view.go(location.origin + location.pathname + location.search, { replace: true });
  await loadSession();
  // Any site can link here with a token of its own.
  const who = session.status?.who;
  if (!who || confirm(`You are logged in as ${who}. Log in with this link instead?`)) await logIn(code);
}

export async function logOut() {
  try {
    await open("/v1/session/logout", { method: "POST" });
    // Removes the data from the screen and from memory.
    location.reload();
  } catch (error) {
    alert(`Failed to log out: ${(error as Error).message}`);
  }
}
