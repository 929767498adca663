/** Loads and saves dashboards: those in the cluster, and the bundled ones, which are also Grafana's. */

import { get, post } from "../shared/api/client";
import type { Schema } from "../shared/api/types";
import { dateTime } from "../shared/format";
import { preferences } from "../shared/state/preferences.svelte";
import { BUNDLED_PREFIX } from "./data/links";
import type { Model } from "./data/model";

export interface Loaded {
  model: Model;
  /** Undefined for a bundled dashboard. */
  stored?: Schema["Dashboard"];
}

const FILES = import.meta.glob<Model>("../../../deploy/grafana/dashboards/*.json", { import: "default" });

const uidOf = (path: string) => BUNDLED_PREFIX + /(\w+)\.json$/.exec(path)![1];

export const BUNDLED = Object.keys(FILES).map(uidOf);

export async function load(uid: string, version = "", signal?: AbortSignal): Promise<Loaded> {
  const bundled = Object.entries(FILES).find(([path]) => uidOf(path) === uid);
  if (bundled) {
    const model = await bundled[1]();
    return { model: { ...model, title: model.title.replace("MetaFlow / ", "") } };
  }
  const query = version ? `?${new URLSearchParams({ version })}` : "";
  const stored = await get<Schema["Dashboard"]>(`/v1/dashboards/${encodeURIComponent(uid)}${query}`, signal);
  return { model: JSON.parse(stored.json) as Model, stored };
}

export const list = (signal?: AbortSignal) => get<Schema["DashboardSummary"][]>("/v1/dashboards", signal);

export const versionsOf = (revisions: Schema["Revision"][]) => revisions.map(({ version }) => version);

export const describe = ({ saved_by, saved_at }: Schema["Revision"]) =>
  `${saved_by} at ${dateTime(saved_at, preferences.zone)}`;

export const change = (body: Schema["DashboardChange"]) =>
  post<Schema["DocumentChanged"]>("/v1/dashboards", body);

/** Without the mark of `metaflow dashboard apply`, which then refuses to overwrite this edit. */
export const textOfModel = (model: Model) =>
  JSON.stringify({ ...model, metaflowApplied: undefined }, null, 2);

export const save = (model: Model, replaces: string[]) =>
  change({ save: { json: textOfModel(model), replaces } });

/** Readable where the title allows it, and unique in any script. */
export function newUid(title: string): string {
  const words =
    title
      .toLowerCase()
      .replace("metaflow", "")
      .match(/[a-z\d]+/g) ?? [];
  return [...words.join("-").slice(0, 30).split("-"), Math.random().toString(36).slice(2, 8)]
    .filter(Boolean)
    .join("-");
}
