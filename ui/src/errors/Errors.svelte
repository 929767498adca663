<!-- Errors page: groups of exceptions that applications report, and of requests that failed. -->
<script lang="ts">
  import { requestTitle } from "../explorer/signals";
  import { query } from "../shared/api/client";
  import { createResource } from "../shared/api/resource.svelte";
  import { number, text, type Row } from "../shared/api/rows";
  import ChartPanel from "../shared/charts/ChartPanel.svelte";
  import { createSource } from "../shared/charts/source.svelte";
  import Sparkline from "../shared/charts/Sparkline.svelte";
  import Table from "../shared/controls/Table.svelte";
  import { compile, term, withTerm } from "../shared/filter/filter";
  import Value from "../shared/filter/Value.svelte";
  import { amount, pastTime } from "../shared/format";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import * as api from "./errors";
  import ExceptionDetail from "./ExceptionDetail.svelte";
  import { failureQuery, loadFailures, loadFailureSeries } from "./failures";

  const KINDS = [
    { key: "server_errors", name: "server errors", color: "--bad" },
    { key: "timeouts", name: "timeouts", color: "--series-4" },
    { key: "client_errors", name: "client errors", color: "--warn-fill" },
  ];
  const LAST_SEEN = {
    key: "last",
    name: "Last seen",
    class: "number roomy",
    by: (row: Row) => number(row, "last"),
  };
  const FROM_METRICS = "from metrics, without probes; click a row for codes and messages";

  const series = createSource((time, signal) =>
    loadFailureSeries((sql) => query(sql, signal), time, view.filter),
  );
  const failures = createResource((signal) =>
    loadFailures((sql) => query(sql, signal), view.time, view.filter),
  );
  const exceptionSource = createSource((time, signal) =>
    api.exceptions(time, clock.range(time), view.filter, signal),
  );
  const exceptions = exceptionSource.current;

  const chosen = $derived(exceptions.data?.groups.find(({ key }) => key === view.get("exception")));
  const isPartlyFiltered = $derived(
    compile(view.filter, "logs").conditions.length < compile(view.filter, "requests").conditions.length,
  );

  const title = (row: Row) =>
    requestTitle({ type: text(row, "request_type"), resource: text(row, "endpoint") });
  function requests(row: Row) {
    const tags = ["server", "endpoint", "status", "code"].filter((tag) => tag in row);
    const terms = tags.map((tag) => term(tag, text(row, tag)));
    if (row.request_type) terms.push(term("method", text(row, "request_type")));
    return view.link("/requests", { filter: terms.reduce(withTerm, view.filter) });
  }
</script>

<Heading title="Errors" />
<div class="stack">
  {#if chosen}{#key chosen.key}<ExceptionDetail group={chosen} />{/key}{/if}
  <div class="charts">
    <ChartPanel
      title="Failed requests"
      about="over time"
      bars
      height={120}
      source={series}
      lines={({ rows }) => ({
        times: rows.map((row) => number(row, "t")),
        series: KINDS.map(({ key, ...kind }) => ({ ...kind, values: rows.map((row) => number(row, key)) })),
      })}
      query={failureQuery(view.filter, series.current.data?.table)}
    />
    <ChartPanel
      title="Exceptions"
      about="over time"
      bars
      height={120}
      source={exceptionSource}
      lines={({ times, counts, groups }) => {
        const values = chosen ? (groups.find(({ key }) => key === chosen.key)?.counts ?? []) : counts;
        return { times, series: [{ name: chosen?.type || "exceptions", color: "--bad", values }] };
      }}
    />
  </div>

  <Panel
    title="Exceptions by type"
    about={isPartlyFiltered ? "filters on requests do not apply to those from logs" : ""}
  >
    <ResourceView of={exceptions}>
      {#snippet children({ groups })}
        {#if groups.length}
          <Table
            label="Exceptions"
            rows={groups}
            key={({ key }) => key}
            order="-count"
            parameter="exception-sort"
            rowsShown={10}
            columns={[
              { key: "type", name: "Exception", by: ({ type }) => type },
              { key: "service", name: "Service", class: "roomy", by: ({ service }) => service },
              { key: "trend", name: "Trend", class: "roomy" },
              { key: "count", name: "Count", class: "number", by: ({ count }) => count },
              { key: "last", name: "Last seen", class: "number roomy", by: ({ last }) => last },
            ]}
          >
            {#snippet row(group)}
              <th scope="row" class="what" title={group.message}>
                <a
                  href={view.linkHere({ exception: group.key, occurrence: undefined })}
                  onclick={() => scrollTo(0, 0)}
                >
                  {group.type || "Exception"} <span class="quiet">{group.message}</span>
                </a>
              </th>
              <td class="roomy"><Value tag="service" value={group.service} /></td>
              <td class="roomy"><Sparkline values={group.counts} color="var(--bad)" /></td>
              <td class="number">{amount(group.count)}</td>
              <td class="number roomy quiet">{pastTime(group.last, preferences.zone)}</td>
            {/snippet}
          </Table>
        {:else}
          <p class="none quiet">
            None in this time range. Exceptions come from Sentry SDKs, OpenTelemetry and stack traces in logs.
          </p>
        {/if}
      {/snippet}
    </ResourceView>
  </Panel>

  <Panel
    title="Failed requests by endpoint"
    about={failures.data?.hasDetails === false ? FROM_METRICS : ""}
    sql={failures.data?.sql}
  >
    <ResourceView of={failures}>
      {#snippet children({ rows, hasDetails })}
        {#if rows.length}
          <Table
            label="Failed requests"
            {rows}
            key={(row) => [row.server, row.request_type, row.endpoint, row.status, row.code].join("\n")}
            order="-count"
            rowsShown={20}
            columns={[
              { key: "request", name: "Request", by: title },
              { key: "service", name: "Service", class: "roomy", by: (row) => row.server },
              { key: "status", name: "Status", by: (row) => row.status },
              { key: "count", name: "Count", class: "number", by: (row) => number(row, "failed") },
              ...(hasDetails ? [LAST_SEEN] : []),
            ]}
          >
            {#snippet row(row)}
              <th scope="row" class="what" title="{title(row)} {text(row, 'message')}">
                <a href={requests(row)}>
                  <span class="quiet narrow">{row.server}</span>
                  {title(row) || ("endpoint" in row ? "(no details)" : "(all endpoints)")}
                  <span class="quiet roomy">{row.message}</span>
                </a>
              </th>
              <td class="roomy"><Value tag="server" value={text(row, "server")} /></td>
              <td class={row.status === "client error" ? "warn" : "bad"}>
                {#if row.code}<Value tag="code" value={text(row, "code")} />{/if}
                <span class={{ roomy: row.code }}><Value tag="status" value={text(row, "status")} /></span>
              </td>
              <td class="number">{amount(number(row, "failed"))}</td>
              {#if hasDetails}<td class="number roomy quiet">
                  {pastTime(number(row, "last"), preferences.zone)}
                </td>{/if}
            {/snippet}
          </Table>
        {:else}
          <p class="none quiet">None in this time range</p>
        {/if}
      {/snippet}
    </ResourceView>
  </Panel>
</div>

<style>
  .stack,
  .charts {
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: 12px;
  }
  .charts {
    grid-template-columns: repeat(auto-fit, minmax(min(100%, 420px), 1fr));
  }
  .what {
    overflow: hidden;
    width: 99%;
    max-width: 0;
    text-overflow: ellipsis;
  }
  .what span {
    font-weight: 400;
  }
  .none {
    padding: 4px 14px 14px;
  }
</style>
