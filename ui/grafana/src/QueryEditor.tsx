/** The visual query editor, beside the SQL that it generates. */

import { getDefaultTimeRange, type QueryEditorProps } from "@grafana/data";
import { Alert, Box, Button, RadioButtonGroup, Stack, Text, TextArea, useTheme2 } from "@grafana/ui";
import { useEffect, useState } from "react";

import { EMPTY, load, option, type Tag, values } from "./catalog";
import { Filters, LazyInput, Metrics, MultiPicker, Picker, Row } from "./controls";
import { type DataSource, describe } from "./datasource";
import { type Complete, DEFAULTS, type Format, type Query, statement, TABLES, withDefaults } from "./query";

type Props = QueryEditorProps<DataSource, Query>;

interface PartProps {
  query: Complete;
  /** Changes the query and runs it. */
  change: (fields: Partial<Query>) => void;
}

const FORMATS: { value: Format; label: string }[] = [
  { value: "timeseries", label: "Time series" },
  { value: "table", label: "Table" },
  { value: "logs", label: "Logs" },
  { value: "map", label: "Service map" },
  { value: "trace", label: "Trace" },
  { value: "profile", label: "Flame graph" },
];
const PROFILE_TYPES = [option("on-cpu"), option("off-cpu")];

export function QueryEditor(props: Props) {
  const query = withDefaults(props.query);
  const { format, sql } = query;
  const change = (fields: Partial<Query>) => {
    props.onChange({ ...query, ...fields });
    props.onRunQuery();
  };
  const changeFormat = (next: Format) => {
    const isAlike = [format, next].every((it) => it === "timeseries" || it === "table");
    change({ format: next, ...(isAlike ? { limit: DEFAULTS[next].limit } : DEFAULTS[next]) });
  };
  const hasSql = format !== "trace" && format !== "profile";
  return (
    <Stack direction="column" gap={0.5}>
      <Row label="Format">
        <RadioButtonGroup options={FORMATS} value={format} onChange={changeFormat} />
      </Row>
      <Stack gap={2} wrap alignItems="flex-start">
        {format === "trace" ? (
          <Row label="Trace">
            <LazyInput
              aria-label="Trace ID"
              placeholder="Trace ID, or the _id of a request"
              width={60}
              text={query.traceId ?? ""}
              onCommit={(traceId) => change({ traceId })}
            />
          </Row>
        ) : (
          (sql === undefined || !hasSql) && <Builder {...props} query={query} change={change} />
        )}
        {hasSql && <Sql query={query} change={change} />}
      </Stack>
    </Stack>
  );
}

function Builder({ query, change, datasource, range = getDefaultTimeRange() }: Props & PartProps) {
  const { format, table, tags } = query;
  const [catalog, setCatalog] = useState(EMPTY);
  const [error, setError] = useState("");
  useEffect(() => {
    let isCurrent = true;
    setError("");
    load(datasource, table).then(
      (loaded) => isCurrent && setCatalog(loaded),
      (error) => isCurrent && setError(describe(error)),
    );
    return () => void (isCurrent = false);
  }, [datasource, table]);

  const hasMetrics = format === "timeseries" || format === "table";
  const changeTable = async (table: string) => {
    const next = await load(datasource, table).catch(() => undefined);
    if (!next) return change({ table });
    // Keeps what the new table also has.
    const has = (name: string) => [...next.tags, ...next.metrics].some(({ value }) => value === name);
    const kept = query.metrics.filter(({ name }) => has(name));
    const first = next.metrics.slice(0, 1).map(({ value }) => ({ function: "Avg", name: value }));
    const metrics = kept.length || !query.metrics.length ? kept : first;
    change({ table, metrics, tags: tags.filter(has), filters: query.filters.filter(({ tag }) => has(tag)) });
  };
  const complete = (tag: Tag, typed: string) => values(datasource, table, tag, typed, range);
  const tables = catalog.tables.filter(({ value }) => TABLES[format]?.includes(value) ?? true);
  const isGrouped = hasMetrics && query.metrics.length > 0;
  return (
    <Stack direction="column" gap={0.5} basis="680px" minWidth={0}>
      {error && <Alert title={`Failed to load the tags and metrics: ${error}`} />}
      {format === "profile" ? (
        <Row label="Profile">
          <RadioButtonGroup
            options={PROFILE_TYPES}
            value={query.profileType}
            onChange={(profileType) => change({ profileType })}
          />
        </Row>
      ) : (
        <Row label="Table">
          <Picker label="Table" width={28} options={tables} value={table} onChange={changeTable} />
        </Row>
      )}
      {hasMetrics && (
        <Row label="Metrics">
          <Metrics items={query.metrics} catalog={catalog} onChange={(metrics) => change({ metrics })} />
        </Row>
      )}
      <Row label="Filters">
        <Filters
          items={query.filters}
          catalog={catalog}
          complete={complete}
          onChange={(filters) => change({ filters })}
        />
      </Row>
      {format === "map" && (
        <Row label="Nodes">
          <Picker
            label="Nodes"
            width={28}
            options={catalog.tags.filter(({ hasSides }) => hasSides)}
            value={tags[0] ?? "auto_service"}
            onChange={(tag) => change({ tags: [tag] })}
          />
        </Row>
      )}
      {(hasMetrics || format === "logs") && (
        <Row label={isGrouped ? "Group by" : "Columns"}>
          <MultiPicker
            label={isGrouped ? "Group by" : "Columns"}
            width={66}
            options={catalog.tags}
            value={tags}
            onChange={(tags) => change({ tags })}
          />
        </Row>
      )}
      {format !== "profile" && (
        <Row label={format === "timeseries" ? "Top series" : "Limit"}>
          <LazyInput
            aria-label="Limit"
            type="number"
            min={1}
            width={13}
            text={`${query.limit}`}
            onCommit={(text) =>
              change({ limit: Math.max(Math.floor(Number(text)), 0) || DEFAULTS[format].limit })
            }
          />
        </Row>
      )}
    </Stack>
  );
}

function Sql({ query, change }: PartProps) {
  const { typography } = useTheme2();
  const [sql, isHandwritten] = [statement(query), query.sql !== undefined];
  const [draft, setDraft] = useState<string>();
  const text = draft ?? sql;
  const run = () => {
    if (draft !== undefined) change({ sql: draft });
    setDraft(undefined);
  };
  return (
    <Box grow={1} basis="400px">
      <Stack direction="column" gap={0.5}>
        <TextArea
          aria-label="SQL"
          readOnly={!isHandwritten}
          spellCheck={false}
          rows={Math.max(text.split("\n").length + 2, 7)}
          style={{ fontFamily: typography.fontFamilyMonospace, fontSize: typography.bodySmall.fontSize }}
          value={text}
          onChange={(event) => setDraft(event.currentTarget.value)}
          onBlur={run}
          onKeyDown={(event) => event.key === "Enter" && (event.ctrlKey || event.metaKey) && run()}
        />
        <Stack alignItems="center">
          <Button
            variant="secondary"
            size="sm"
            onClick={() => change({ sql: isHandwritten ? undefined : sql })}
          >
            {isHandwritten ? "Discard SQL" : "Edit SQL"}
          </Button>
          {isHandwritten && (
            <Text color="secondary" variant="bodySmall">
              Ctrl+Enter runs it. Macros: $__timeFilter, $__timeGroup, $__timeFrom, $__timeTo, $__interval_s
            </Text>
          )}
        </Stack>
      </Stack>
    </Box>
  );
}
