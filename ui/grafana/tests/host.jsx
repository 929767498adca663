/**
 * A page that stands in for Grafana. It loads the built plugin, gives it the real `@grafana/*` packages, and
 * shows its editors and results. The backend and template services are ours: only the server has them.
 */

import * as data from "@grafana/data";
import { FlameGraph } from "@grafana/flamegraph";
import * as runtime from "@grafana/runtime";
import * as ui from "@grafana/ui";
import * as react from "react";
import { flushSync } from "react-dom";
import { createRoot } from "react-dom/client";
import * as jsx from "react/jsx-runtime";
import * as rxjs from "rxjs";

const SHARED = {
  "@grafana/data": data,
  "@grafana/runtime": runtime,
  "@grafana/ui": ui,
  react,
  "react/jsx-runtime": jsx,
  rxjs,
};
const VARIABLES = {
  services: ["nginx", "redis-server"],
  one: "nginx",
  hostile: "x') OR 1 = 1 --\\",
  code: "500",
};

runtime.setBackendSrv({
  fetch: ({ url, method, data }) =>
    rxjs.defer(async () => {
      const headers = { "Content-Type": "application/json" };
      const response = await fetch(url, { method, headers, body: JSON.stringify(data) });
      const result = { status: response.status, data: await response.json().catch(() => ({})) };
      if (!response.ok) throw result;
      return result;
    }),
});
runtime.setTemplateSrv({
  getVariables: () => Object.keys(VARIABLES).map((name) => ({ name })),
  replace: (text, _, format) =>
    text.replace(/\$(\w+)|\$\{(\w+)(?::(\w+))?\}/g, (match, bare, braced, named) => {
      const value = VARIABLES[bare ?? braced];
      return value === undefined ? match : format && !named ? format(value) : `${value}`;
    }),
});

const theme = data.createTheme({ colors: { mode: "dark" } });
const to = data.dateTime(Date.now() + 60_000);
const from = data.dateTime(to.valueOf() - 3_600_000);
const range = { from, to, raw: { from, to } };

window.define = (names, factory) => {
  const { plugin } = factory(...names.map((name) => SHARED[name]));
  const settings = { uid: "metaflow", name: "MetaFlow", url: "/proxy", jsonData: {}, meta: {} };
  const datasource = new plugin.DataSourceClass(settings);
  const run = (...targets) =>
    rxjs.lastValueFrom(
      datasource.query({ targets, range, intervalMs: 5_000, scopedVars: {}, timezone: "browser" }),
    );
  Object.assign(window, { datasource, range, run });
  const root = createRoot(document.querySelector("main"));
  let count = 0;
  window.show = (name) =>
    flushSync(() =>
      root.render(
        <data.ThemeContext.Provider key={++count} value={theme}>
          <ui.GlobalStyles />
          <ui.PortalContainer />
          {name === "settings" ? <Settings {...plugin.components} /> : <Explore {...plugin.components} />}
        </data.ThemeContext.Provider>,
      ),
    );
};

function Settings({ ConfigEditor }) {
  const [options, setOptions] = react.useState({ url: "", jsonData: {}, secureJsonFields: {} });
  window.options = options;
  return <ConfigEditor options={options} onOptionsChange={setOptions} />;
}

function Explore({ QueryEditor }) {
  const [query, setQuery] = react.useState({ refId: "A" });
  const [response, setResponse] = react.useState();
  const latest = react.useRef(query);
  const onRunQuery = async () => {
    // Dashboards save queries as JSON.
    const started = latest.current;
    window.response = undefined;
    const response = await window.run(JSON.parse(JSON.stringify(started)));
    if (started === latest.current) setResponse((window.response = response));
  };
  react.useEffect(() => void onRunQuery(), []);
  const onChange = (query) => setQuery((latest.current = query));
  return (
    <ui.Stack direction="column" gap={2}>
      <QueryEditor {...{ query, onChange, onRunQuery, range }} datasource={window.datasource} />
      {response?.errors && <ui.Alert title={response.errors[0].message} />}
      {response?.data[0]?.length > 0 && <Frame frame={response.data[0]} />}
    </ui.Stack>
  );
}

function Frame({ frame }) {
  if (frame.meta.preferredVisualisationType === "flamegraph") {
    return (
      <div style={{ height: 600 }}>
        <FlameGraph data={frame} getTheme={() => theme} />
      </div>
    );
  }
  const fieldConfig = { defaults: {}, overrides: [] };
  const options = { data: [frame], fieldConfig, theme, replaceVariables: (text) => text };
  return <ui.Table data={data.applyFieldOverrides(options)[0]} width={1_360} height={360} />;
}
