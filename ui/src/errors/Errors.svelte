<!-- Errors page: groups of exceptions that applications report, and of requests that failed. -->
<script lang="ts">
  import { requestTitle } from "../explorer/signals";
  import type { Schema } from "../shared/api/types";
  import ChartPanel from "../shared/charts/ChartPanel.svelte";
  import { sqlQuery } from "../shared/charts/query";
  import { createSource } from "../shared/charts/source.svelte";
  import Sparkline from "../shared/charts/Sparkline.svelte";
  import Table from "../shared/controls/Table.svelte";
  import { term, withTerm } from "../shared/filter/filter";
  import Value from "../shared/filter/Value.svelte";
  import { amount, pastTime } from "../shared/format";
  import Heading from "../shared/page/Heading.svelte";
  import Panel from "../shared/page/Panel.svelte";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import { loadExceptions, loadFailures } from "./errors";
  import ExceptionDetail from "./ExceptionDetail.svelte";

  type Group = Schema["FailureGroup"];

  const KINDS = [
    { key: "server_errors", name: "server errors", color: "--bad" },
    { key: "timeouts", name: "timeouts", color: "--series-4" },
    { key: "client_errors", name: "client errors", color: "--warn-fill" },
  ] as const;
  const LAST_SEEN = {
    key: "last",
    name: "Last seen",
    class: "number roomy",
    by: (row: Group) => row.last ?? null,
  };
  const FROM_METRICS = "from metrics, without probes; click a row for codes and messages";

  const failureSource = createSource((time, signal) => loadFailures(time, view.filter, signal));
  const failures = failureSource.current;
  const exceptionSource = createSource((time, signal) => loadExceptions(time, view.filter, signal));
  const exceptions = exceptionSource.current;
  const chosen = $derived(exceptions.data?.groups.find(({ key }) => key === view.get("exception")));

  const title = ({ method, endpoint }: Group) => requestTitle({ type: method, resource: endpoint ?? "" });
  function requests({ server, endpoint, status, code, method }: Group) {
    const values = Object.entries({
      server,
      endpoint,
      status,
      code,
      method: endpoint === null ? null : method,
    });
    const terms = values.filter(([, value]) => value !== null).map(([tag, value]) => term(tag, `${value}`));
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
      source={failureSource}
      lines={({ buckets }) => ({
        times: buckets.map(({ time }) => time),
        series: KINDS.map(({ key, ...kind }) => ({ ...kind, values: buckets.map((bucket) => bucket[key]) })),
      })}
      query={sqlQuery(failures.data?.panel_sql)}
    />
    <ChartPanel
      title="Exceptions"
      about="over time"
      bars
      height={120}
      source={exceptionSource}
      lines={({ times, groups }) => {
        const shown = groups.filter(({ key }) => !chosen || key === chosen.key);
        const values = times.map((_, at) => shown.reduce((sum, { counts }) => sum + counts[at]!, 0));
        return { times, series: [{ name: chosen?.type || "exceptions", color: "--bad", values }] };
      }}
    />
  </div>

  <Panel
    title="Exceptions by type"
    about={exceptions.data?.is_partly_filtered ? "filters on requests do not apply to those from logs" : ""}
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
    about={failures.data?.has_details === false ? FROM_METRICS : ""}
    sql={failures.data?.sql}
  >
    <ResourceView of={failures}>
      {#snippet children({ groups: rows, has_details: hasDetails })}
        {#if rows.length}
          <Table
            label="Failed requests"
            {rows}
            key={(row) => [row.server, row.method, row.endpoint, row.status, row.code].join("\n")}
            order="-count"
            rowsShown={20}
            columns={[
              { key: "request", name: "Request", by: title },
              { key: "service", name: "Service", class: "roomy", by: (row) => row.server },
              { key: "status", name: "Status", by: (row) => row.status },
              { key: "count", name: "Count", class: "number", by: (row) => row.count },
              ...(hasDetails ? [LAST_SEEN] : []),
            ]}
          >
            {#snippet row(row)}
              <th scope="row" class="what" title="{title(row)} {row.message}">
                <a href={requests(row)} data-count={hasDetails ? row.count : undefined}>
                  <span class="quiet narrow">{row.server}</span>
                  {title(row) || (row.endpoint === null ? "(all endpoints)" : "(no details)")}
                  <span class="quiet roomy">{row.message}</span>
                </a>
              </th>
              <td class="roomy"><Value tag="server" value={row.server} /></td>
              <td class={row.status === "client error" ? "warn" : "bad"}>
                {#if row.code}<Value tag="code" value={`${row.code}`} />{/if}
                <span class={{ roomy: row.code }}><Value tag="status" value={row.status} /></span>
              </td>
              <td class="number">{amount(row.count)}</td>
              {#if hasDetails}<td class="number roomy quiet">
                  {pastTime(row.last ?? 0, preferences.zone)}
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
