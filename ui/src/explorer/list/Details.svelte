<!-- The side panel with all fields of a row. -->
<script lang="ts">
  import { createResource } from "../../shared/api/resource.svelte";
  import Copy from "../../shared/controls/Copy.svelte";
  import { isTag, term } from "../../shared/filter/filter";
  import Value from "../../shared/filter/Value.svelte";
  import { bytes, date, duration, preciseTime } from "../../shared/format";
  import ResourceView from "../../shared/page/ResourceView.svelte";
  import { preferences } from "../../shared/state/preferences.svelte";
  import { around } from "../../shared/state/url";
  import { hostLink, serviceLink, view } from "../../shared/state/view.svelte";
  import { excluding, narrowed, toggled, traceLink } from "../links";
  import { LOGS, requestTitle, type Selection } from "../signals";
  import { loadDetails } from "./list";
  import SpanEvents from "./SpanEvents.svelte";

  let { selection, id, columns }: { selection: Selection; id: string; columns: string[] } = $props();

  /** Values by their tag in the filter. */
  type Fields = Map<string, string>;

  /** A log line's neighbors are looked for within this many seconds. */
  const CONTEXT_SECONDS = 300;
  const FILTERED_CHARACTERS_MAX = 200;
  const FORMATS = new Map([
    ["duration", duration],
    ["size", bytes],
    ["request_length", bytes],
  ]);

  const found = createResource((signal) => loadDetails(selection, id, signal), {
    live: false,
  });

  const own = (fields: Fields, tag: string) => fields.get(tag) ?? fields.get(`${tag}_1`) ?? "";
  const serviceOf = (fields: Fields) => fields.get("service") ?? fields.get("server") ?? "";
  /** The service's instance, whose lines make up one stream. */
  function stream(fields: Fields): string {
    const place = ["pod", "host"].find((tag) => own(fields, tag));
    return [term("service", serviceOf(fields)), place && term(place, own(fields, place))].join(" ").trim();
  }
  const title = (fields: Fields) =>
    fields.get("span_name") ??
    requestTitle({
      type: own(fields, "method"),
      resource: own(fields, "resource") || own(fields, "endpoint"),
    });

  const close = () => view.set({ row: undefined });
  /** Keyboard users continue in the panel, and afterward where they were. */
  function takeFocus(panel: HTMLElement) {
    const before = document.activeElement as HTMLElement | null;
    panel.focus({ preventScroll: true });
    return () => document.activeElement === document.body && before?.focus({ preventScroll: true });
  }
</script>

<!-- svelte-ignore a11y_no_noninteractive_element_interactions -->
<aside
  aria-label="Details"
  tabindex="-1"
  onkeydown={({ key }) => key === "Escape" && close()}
  {@attach takeFocus}
>
  <div class="head">
    <h2>{(found.data && title(found.data.fields)) || "Details"}</h2>
    <button class="plain" aria-label="Close" onclick={close}>✕</button>
  </div>
  <ResourceView of={found}>
    {#snippet children(row)}
      {#if row}
        {const { time, trace, fields, body, events } = $derived(row)}
        <p class="quiet">
          {date(time / 1e6, preferences.zone)}
          {preciseTime(time, preferences.zone)}
        </p>
        {#if body !== undefined}<pre>{body}</pre>{/if}
        <p class="links">
          {#if trace}<a href={traceLink(row)}>Open trace</a>{/if}
          <a
            href={view.link("/logs", {
              filter: stream(fields),
              ...around(time, CONTEXT_SECONDS),
              ...(selection.signal === LOGS ? { line: id } : { moment: `${time}` }),
            })}
          >
            {selection.signal === LOGS ? "Surrounding lines" : "Logs at this time"}
          </a>
          {#if selection.signal === LOGS}
            <a
              href={view.link("/requests", {
                filter: term("service", serviceOf(fields)),
                ...around(time, 2),
              })}
            >
              Requests at this time
            </a>
          {/if}
          {#if serviceOf(fields)}<a href={serviceLink(serviceOf(fields))}>Service</a>{/if}
          {#if own(fields, "host")}<a href={hostLink(own(fields, "host"))}>Host</a>{/if}
          <Copy
            forms={[
              ...(body ? [{ name: "text", text: () => body }] : []),
              {
                name: "JSON",
                text: () => JSON.stringify({ time, body, ...Object.fromEntries(fields) }, null, 2),
              },
            ]}
          />
        </p>
        <dl>
          {#each fields as [tag, value] (tag)}
            {const format = $derived(FORMATS.get(tag))}
            {const isFilterable = $derived(isTag(tag) && !format && value.length <= FILTERED_CHARACTERS_MAX)}
            <div>
              <dt>
                {#each tag.split(/(?<=\.)/) as part, at (at)}{part}<wbr />{/each}
              </dt>
              <dd>
                {#if isFilterable}<Value {tag} {value} />{:else}{format?.(Number(value)) ?? value}{/if}
              </dd>
              <dd class="actions">
                {#if isFilterable}
                  <a
                    href={narrowed([excluding(tag, value)], { row: undefined })}
                    title="Exclude"
                    aria-label="Exclude this {tag}"
                  >
                    −
                  </a>
                {/if}
                {#if isTag(tag)}
                  {const action = $derived(`${columns.includes(tag) ? "Remove" : "Add"} the column ${tag}`)}
                  <a
                    href={view.linkHere({ columns: toggled(columns, tag) })}
                    title={action}
                    aria-label={action}
                  >
                    ▥
                  </a>
                {/if}
              </dd>
            </div>
          {/each}
        </dl>
        <SpanEvents {events} />
      {:else}
        <p class="quiet">This row does not match the filter, or is no longer stored.</p>
      {/if}
    {/snippet}
  </ResourceView>
</aside>

<style>
  aside {
    position: fixed;
    inset: 0 0 0 auto;
    z-index: 7;
    overflow-y: auto;
    width: min(480px, 100vw);
    padding: 14px 16px;
    border-left: 1px solid var(--line);
    border-radius: 0;
    outline: none;
    background: var(--surface);
    box-shadow: 0 0 28px #0002;
    font-size: 13px;
    overflow-wrap: anywhere;
    overscroll-behavior: contain;
  }
  .head {
    display: flex;
    align-items: start;
    justify-content: space-between;
    gap: 12px;
  }
  .head button {
    padding: 2px 8px;
    color: var(--quiet);
  }
  pre {
    margin: 8px 0 0;
    padding: 8px 12px;
    border-radius: 6px;
    background: var(--raised);
    white-space: pre-wrap;
  }
  .links {
    display: flex;
    flex-wrap: wrap;
    gap: 6px 14px;
    margin: 10px 0;
  }
  dl,
  dd {
    margin: 0;
  }
  dl div {
    display: grid;
    grid-template-columns: 38% minmax(0, 1fr) 48px;
    gap: 8px;
    border-top: 1px solid var(--line);
    line-height: 18px;
  }
  dt,
  dd:not(.actions) {
    padding: 3px 0;
    white-space: pre-wrap;
  }
  dt {
    color: var(--quiet);
  }
  .actions {
    display: flex;
    justify-content: end;
  }
  .actions a {
    width: 24px;
    color: var(--quiet);
    line-height: 24px;
    text-align: center;
  }
  @media (hover: hover) {
    dl div:not(:hover, :focus-within) .actions {
      opacity: 0;
    }
  }
</style>
