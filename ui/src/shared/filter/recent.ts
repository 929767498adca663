/** Statements about what has served requests lately. */

import { toSql } from "./filter";
import { where } from "./statement";

/** The hourly rollups serve this range, so it costs little however large the cluster is. */
export const RECENT = { last: 86_400 };

export const contains = (column: string, value: string) => toSql({ column, operator: "contains", value });

/** A tag's values that contain a text. In `WHERE`, the text would be sought in every pod that ever ran. */
export const serving = (tag: string) => (typed: string) => `SELECT ${tag} AS display_name FROM application
${where(RECENT)} GROUP BY display_name HAVING ${contains("display_name", typed)}`;
