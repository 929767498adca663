/** The entry point that Grafana loads. */

import { DataSourcePlugin } from "@grafana/data";

import { ConfigEditor } from "./ConfigEditor";
import { DataSource } from "./datasource";
import { QueryEditor } from "./QueryEditor";

export const plugin = new DataSourcePlugin(DataSource)
  .setConfigEditor(ConfigEditor)
  .setQueryEditor(QueryEditor);
