/** PromQL support for the editor: highlighting, and completion of metrics, labels, values and functions. */

import { autocompletion } from "@codemirror/autocomplete";
import { PromQLExtension } from "@prometheus-io/codemirror-promql";

import { open } from "../shared/api/client";
import { PREFIX } from "../shared/api/prometheus";
import type { Language } from "../shared/controls/editor";

export function promql(): Language {
  const remote = {
    apiPrefix: PREFIX,
    httpMethod: "GET" as const,
    fetchFn: (path: RequestInfo, options?: RequestInit) => open(`${path}`, { signal: options?.signal }),
  };
  // The node reports errors, and knows best what it accepts.
  const language = new PromQLExtension().activateLinter(false).setComplete({ remote });
  return {
    name: "PromQL",
    example: "sum by (service) (rate(metaflow_requests_total[5m]))",
    runKeys: ["Enter", "Mod-Enter"],
    extensions: [language.asExtension(), autocompletion({ icons: false })],
  };
}
