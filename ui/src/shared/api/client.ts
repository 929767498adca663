/**
 * HTTP client for the node's API. Every call returns data or throws an ApiError that describes the problem
 * and how to fix it. Any `notes` in a response are displayed with the data.
 */

import { BASE } from "../state/base";
import { clock } from "../state/clock.svelte";
import { partial } from "./partial.svelte";
import { notesOf, type QueryResult, type Value } from "./rows";
import { session } from "./session.svelte";
import type { ResponseOf, Schema } from "./types";

/** A failed API request. */
export class ApiError extends Error {
  constructor(
    message: string,
    readonly advice: string,
    /** HTTP status; 0 if there was no response. */
    readonly status = 0,
  ) {
    super(message);
  }
}

const TIMEOUT_MS = 70_000;
/** The node ends queries after its `query.timeout`, which may be an hour. */
const QUERY_TIMEOUT_MS = 3_600_000 + TIMEOUT_MS;
/** All paths outside `/v1` are those of query languages. */
const QUERY_PATH =
  /^\/(?!v1\/)|^\/v1\/(query|stats|profile|top|services?|map|explore|tail|diagnosis|changes|objectives|log-patterns)\b/;

/** Runs an SQL query (see docs/sql.md). Time literals are interpreted in the browser's time zone. */
export async function query(sql: string, signal?: AbortSignal): Promise<QueryResult> {
  const timezone = Intl.DateTimeFormat().resolvedOptions().timeZone;
  const body = new URLSearchParams({ sql, timezone });
  const response = (await request("/v1/query/", { method: "POST", body, signal })) as ResponseOf<"query">;
  const { columns, values } = response.result;
  const rows = values.map((row) =>
    Object.fromEntries(columns.map((name, at) => [name, (row[at] ?? null) as Value])),
  );
  return { columns, rows, notes: notesOf(response) };
}

/** Fetches a JSON endpoint. A node built without the UI lists its endpoints at `/`. */
export async function get<T>(path: string, signal?: AbortSignal): Promise<T> {
  return (await request(path, { signal })) as T;
}

/** Posts a JSON body. */
export async function post<T>(path: string, value: unknown, signal?: AbortSignal): Promise<T> {
  const headers = { "Content-Type": "application/json" };
  return (await request(path, { method: "POST", headers, body: JSON.stringify(value), signal })) as T;
}

/** Sends a request and returns the raw response, for streaming. Throws ApiError on failure. */
export async function open(path: string, options: RequestInit = {}): Promise<Response> {
  let response;
  try {
    response = await fetch(BASE + path, options);
  } catch (error) {
    if (options.signal?.aborted) throw error;
    throw new ApiError("The node is unreachable.", "Check that it is running and that the network is up.");
  }
  clock.sync(response.headers.get("Date"));
  if (response.ok) return response;
  throw await failure(response);
}

async function request(path: string, options: RequestInit): Promise<unknown> {
  const timeout = AbortSignal.timeout(QUERY_PATH.test(path) ? QUERY_TIMEOUT_MS : TIMEOUT_MS);
  const signal = options.signal ? AbortSignal.any([options.signal, timeout]) : timeout;
  try {
    const response = await open(path, { ...options, signal });
    const hasRows = ["/v1/query/", "/v1/explore/rows", "/v1/tail"].includes(path);
    const body: unknown = hasRows ? parseExactly(await response.text()) : await response.json();
    partial.record(body);
    return body;
  } catch (error) {
    if (error instanceof ApiError || !timeout.aborted) throw error;
    throw new ApiError("The request timed out.", ADVICE[504]!, 504);
  }
}

/** Parses JSON. Integers that a number would round become strings, if the browser provides their source. */
function parseExactly(text: string): unknown {
  // A reviver makes parsing several times slower, and few results have an integer of 2^53 or more.
  if (!/[^\d."](?:\d{17}|9\d{15})/.test(text)) return JSON.parse(text);
  return JSON.parse(text, (_, value: unknown, context?: { source?: string }) => {
    const source = context?.source ?? "";
    return !Number.isSafeInteger(value) && /^-?\d+$/.test(source) ? source : value;
  });
}

async function failure(response: Response): Promise<ApiError> {
  const text = await response.text().catch(() => "");
  const message = errorMessage(text) || `The node returned status ${response.status}.`;
  if (response.status === 401) session.isLoginRequired = true;
  return new ApiError(message, ADVICE[response.status] ?? "", response.status);
}

const ADVICE: Record<number, string> = {
  401: "Log in.",
  403: "Ask the cluster administrator for access.",
  422: "Shorten the time range or narrow the filter.",
  429: "Retrying automatically.",
  503: "Retrying automatically.",
  504: "The store may be overloaded; see Cluster. If the time range is long, shorten it.",
};

function errorMessage(text: string): string {
  try {
    const { DESCRIPTION, error } = JSON.parse(text) as Partial<Schema["ErrorResponse"]> & { error?: string };
    return DESCRIPTION ?? error ?? "";
  } catch {
    return text.length < 300 ? text.trim() : "";
  }
}
