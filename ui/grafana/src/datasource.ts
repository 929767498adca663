/** Runs queries through Grafana's data source proxy, which adds the token. The plugin has no backend. */

import {
  type DataFrame,
  type DataQueryRequest,
  type DataQueryResponse,
  DataSourceApi,
  type DataSourceInstanceSettings,
  getDefaultTimeRange,
  type LegacyMetricFindQueryOptions,
  LoadingState,
  type QueryResultMetaNotice,
  type ScopedVars,
} from "@grafana/data";
import { getBackendSrv, getTemplateSrv } from "@grafana/runtime";
import { catchError, defer, forkJoin, lastValueFrom, map, type Observable, of } from "rxjs";

import type { ResponseOf } from "../../src/shared/api/types";
import * as frames from "./frames";
import { type Context, interpolate, interpolateVariables, seconds } from "./interpolate";
import { type Complete, conditions, isVariable, type Query, statement, withDefaults } from "./query";
import * as trees from "./trees";

type Envelope = Pick<ResponseOf<"query">, "DESCRIPTION" | "partial">;

/** The node's limit for a query without LIMIT. */
const ROWS_DEFAULT = 10_000;

export class DataSource extends DataSourceApi<Query> {
  private readonly url: string;

  constructor(settings: DataSourceInstanceSettings) {
    super(settings);
    this.url = settings.url ?? "";
  }

  /** Unsubscribing aborts the requests, which ends the queries on the node. */
  query(request: DataQueryRequest<Query>): Observable<DataQueryResponse> {
    const responses = request.targets
      .filter(({ hide }) => !hide)
      .map(({ refId, ...query }) =>
        defer(() => this.run(withDefaults({ refId, ...query }), request)).pipe(
          map((data): DataQueryResponse => ({ data: data.map((frame) => ({ ...frame, refId })) })),
          catchError((error) =>
            of<DataQueryResponse>({ data: [], errors: [{ refId, message: describe(error) }] }),
          ),
        ),
      );
    if (!responses.length) return of({ data: [] });
    return forkJoin(responses).pipe(
      map((all) => {
        const errors = all.flatMap(({ errors }) => errors ?? []);
        const data = all.flatMap(({ data }) => data);
        return errors.length ? { data, errors, error: errors[0], state: LoadingState.Error } : { data };
      }),
    );
  }

  /** The options of a dashboard variable: the names from `SHOW TAG`, or else the first column. */
  async metricFindQuery(sql: string, options?: LegacyMetricFindQueryOptions) {
    const rows = await this.rows(sql, { ...options, range: options?.range ?? getDefaultTimeRange() });
    const names = rows.map((row) => row.display_name ?? Object.values(row)[0] ?? "");
    return [...new Set(names)].map((text) => ({ text }));
  }

  /** Keeps a panel's query working when it is opened in Explore, which has no variables. */
  interpolateVariablesInQueries(queries: Query[], scopedVars: ScopedVars): Query[] {
    const expand = (text: string) => {
      const values: string[] = [];
      const whole = getTemplateSrv().replace(text, scopedVars, (value: string | string[]) => {
        values.push(...[value].flat());
        return value;
      });
      return isVariable(text) && values.length ? values : [whole];
    };
    return queries.map((query) => ({
      ...query,
      ...(query.sql && { sql: interpolateVariables(query.sql, scopedVars) }),
      ...(query.traceId && { traceId: getTemplateSrv().replace(query.traceId, scopedVars) }),
      filters: (query.filters ?? []).map((filter) => ({ ...filter, values: filter.values.flatMap(expand) })),
    }));
  }

  getQueryDisplayText(query: Query): string {
    const complete = withDefaults(query);
    if (query.format === "profile") return [complete.profileType, ...conditions(complete.filters)].join(", ");
    return query.format === "trace" ? (query.traceId ?? "") : statement(complete);
  }

  async testDatasource() {
    try {
      await this.rows("SELECT count() FROM application WHERE time > now() - 10");
      return { status: "success", message: "The node responds to queries." };
    } catch (error) {
      return { status: "error", message: describe(error) };
    }
  }

  /** Runs SQL, and returns the rows as strings by column name. */
  async rows(sql: string, context: Context = { range: getDefaultTimeRange() }) {
    const { result } = await lastValueFrom(this.sql(interpolate(sql, context)));
    return result.values.map((row): Record<string, string> => {
      return Object.fromEntries(result.columns.map((name, at) => [name, `${row[at] ?? ""}`]));
    });
  }

  private run(query: Complete, request: DataQueryRequest<Query>): Observable<DataFrame[]> {
    const { from: time_start, to: time_end } = seconds(request.range);
    if (query.format === "trace") {
      const id = getTemplateSrv()
        .replace(query.traceId ?? "", request.scopedVars)
        .trim();
      if (!id) return of([]);
      const body = { _id: id, time_start, time_end };
      return this.post<{ DATA: trees.Trace }>("/v1/stats/querier/L7FlowTracing", body).pipe(
        map((response) => {
          if (!response.DATA.tracing.length) throw new Error(`There is no trace ${id} in this time range.`);
          const warning = response.DATA.truncated && "The trace is too large; some spans are missing.";
          return annotate([trees.trace(response.DATA, id)], response, warning);
        }),
      );
    }
    if (query.format === "profile") {
      const tag_filter = interpolate(conditions(query.filters).join(" AND "), request);
      const body = { tag_filter, profile_event_type: query.profileType, time_start, time_end };
      return this.post<{ DATA: trees.Profile }>("/v1/profile/ProfileTracing", body).pipe(
        map((response) => {
          const warning = response.DATA.truncated && "The profile is too large; rare stacks are missing.";
          return annotate([trees.flameGraph(response.DATA)], response, warning);
        }),
      );
    }
    const { format, refId } = query;
    const sql = interpolate(statement(query), request);
    if (!sql.trim()) return of([]);
    return this.sql(sql, request.timezone).pipe(
      map((response) => {
        const columns = frames.columns(response.result, sql).map((column) => this.linkTraces(column));
        const convert = {
          timeseries: frames.timeSeries,
          table: frames.table,
          logs: frames.logs,
          map: frames.graph,
        };
        const limit = /\bLIMIT\s+(\d+)[\s;]*$/i.exec(sql)?.[1];
        // Lists are expected to end at their own limit.
        const isList = limit && (format === "table" || format === "logs");
        const count = response.result.values.length;
        const isCut = !isList && count === Number(limit ?? ROWS_DEFAULT);
        const warning = isCut && `The result ends at the limit of ${count} rows.`;
        return annotate(convert[format](columns, refId), response, warning, sql);
      }),
    );
  }

  private linkTraces(column: frames.Column): frames.Column {
    if (column.name !== "_id" && column.name !== "trace_id") return column;
    const query = { refId: "A", format: "trace", traceId: "${__value.raw}" };
    const internal = { query, datasourceUid: this.uid, datasourceName: this.name };
    return { ...column, config: { links: [{ title: "Open trace", url: "", internal }] } };
  }

  private sql(sql: string, zone = "utc") {
    const local = Intl.DateTimeFormat().resolvedOptions().timeZone;
    const timezone = { browser: local, "": local, utc: "UTC" }[zone] ?? zone;
    return this.post<{ result: frames.Result }>("/v1/query", { sql, timezone });
  }

  private post<T>(path: string, data: object): Observable<T & Envelope> {
    return getBackendSrv()
      .fetch<T & Envelope>({ url: this.url + path, method: "POST", data, showErrorAlert: false })
      .pipe(map((response) => response.data));
  }
}

/** The message of an exception or a failed request. */
export function describe(error: unknown): string {
  const { data, message, status } = error as {
    data?: Record<string, string>;
    message?: string;
    status?: number;
  };
  return data?.DESCRIPTION || data?.message || message || `The request failed with status ${status}.`;
}

/** Attaches the statement and the node's notes, which Grafana shows with the panel. */
function annotate(data: DataFrame[], response: Envelope, warning: string | false, sql?: string): DataFrame[] {
  const warnings = [response.partial?.message, warning].filter((text): text is string => Boolean(text));
  const notes = response.DESCRIPTION.split("; ").filter((text) => text && !warnings.includes(text));
  const notices: QueryResultMetaNotice[] = [
    ...warnings.map((text) => ({ severity: "warning" as const, text })),
    ...notes.map((text) => ({ severity: "info" as const, text })),
  ];
  const [first = { fields: [], length: 0 }, ...rest] = data;
  return [{ ...first, meta: { ...first.meta, notices, executedQueryString: sql } }, ...rest];
}
