<!-- A panel's table. A column's first link is on its values, and further ones follow them. -->
<script lang="ts">
  import type { Value } from "../../shared/api/rows";
  import { cssColor } from "../../shared/charts/colors";
  import Table from "../../shared/controls/Table.svelte";
  import { dateTime } from "../../shared/format";
  import { preferences } from "../../shared/state/preferences.svelte";
  import { boundsOf, configOf, display, shareOf } from "../data/fields";
  import { inText, type Bindings } from "../data/interpolate";
  import { linkOf } from "../data/links";
  import type { Panel } from "../data/model";
  import { UNNAMED, type Table as Data } from "../data/queries";
  import Anchor from "./Anchor.svelte";

  let { panel, title, table, bindings }: { panel: Panel; title: string; table: Data; bindings: Bindings } =
    $props();

  const ROWS_SHOWN = 50;
  /** Longer texts may be cut. */
  const CHARACTERS_SHOWN = 20;
  const TRACE_LINK = [{ title: "Open the trace", url: "/trace/${__value.raw}" }];

  const all = $derived(
    table.columns.map((field, at) => {
      const config = configOf(panel, field, bindings);
      const numbers = field.kind === "number" ? table.rows.map((row) => row[at] as number | null) : [];
      const links = config.links ?? (["trace_id", "_id"].includes(field.name) ? TRACE_LINK : []);
      return { field, at, config, links, bounds: boundsOf(config, numbers) };
    }),
  );
  const shown = $derived(all.filter(({ config }) => !config.custom?.hidden));
  const columns = $derived(
    shown.map(({ field, at, config }) => ({
      key: `${at}`,
      name: config.displayName,
      class: field.kind === "number" ? "number" : "",
      by: ({ cells }: { cells: Value[] }) => cells[at],
    })),
  );
  const order = $derived.by(() => {
    const { displayName, desc } = panel.options?.sortBy?.[0] ?? {};
    const key = columns.find(({ name }) => name === displayName)?.key;
    return key ? `${desc ? "-" : ""}${key}` : "";
  });

  function withRow(cells: Value[], own: number): Bindings {
    const result = new Map(bindings);
    const set = (at: number, ...names: string[]) =>
      names.forEach((name) => result.set(name, { values: [`${cells[at] ?? ""}`] }));
    for (const { at, field, config } of all) {
      for (const name of [field.name, config.displayName])
        set(at, `__data.fields.${name}`, `__data.fields["${name}"]`);
    }
    set(own, "__value.raw", "__value.text");
    return result;
  }
</script>

<Table
  label={title}
  {columns}
  rows={table.rows.map((cells, key) => ({ cells, key }))}
  key={({ key }) => key}
  {order}
  parameter="sort-{panel.id ?? title}"
  rowsShown={ROWS_SHOWN}
>
  {#snippet row({ cells })}
    {#each shown as { field, at, config, links, bounds } (at)}
      {const isName = $derived(at === shown[0]!.at && field.kind === "string")}
      {const value = $derived(cells[at] ?? null)}
      {const { text, color } = $derived(display(value, config, bounds))}
      {const style = $derived(config.custom?.cellOptions?.type ?? "")}
      {const scope = $derived(
        links.length && value !== "" && value !== null ? withRow(cells, at) : undefined,
      )}
      {const [first, ...more] = $derived(
        scope
          ? links.map(({ title, url }) => ({
              title: inText(`${title ?? ""}`, scope),
              link: linkOf(`${url}`, scope),
            }))
          : [],
      )}
      <svelte:element
        this={isName ? "th" : "td"}
        scope={isName ? "row" : undefined}
        class={{ number: field.kind === "number" }}
      >
        <span
          class="text"
          title={text.length > CHARACTERS_SHOWN ? text : undefined}
          style:color={style.includes("color") && color ? cssColor(color) : undefined}
        >
          <Anchor link={first?.link} title={text.length > CHARACTERS_SHOWN ? undefined : first?.title}>
            {field.kind === "time" && value !== null
              ? dateTime(Number(value), preferences.zone)
              : text || UNNAMED}
          </Anchor>
        </span>
        {#each more as { title, link }, place (place)}<small class="quiet">
            <Anchor {link}>{title}</Anchor>
          </small>{/each}
        {#if style === "gauge" && field.kind === "number"}
          <span class="track roomy">
            <i
              style:width="{shareOf(value as number | null, bounds) * 100}%"
              style:background={color && cssColor(color)}
            ></i>
          </span>
        {/if}
      </svelte:element>
    {/each}
  {/snippet}
</Table>

<style>
  .text {
    display: inline-block;
    overflow: hidden;
    max-width: max(22cqw, 20ch);
    text-overflow: ellipsis;
    vertical-align: middle;
  }
  th .text {
    max-width: max(40cqw, 20ch);
  }
  small {
    margin-left: 8px;
    font-weight: 400;
  }
  .track {
    display: inline-block;
    overflow: hidden;
    width: 64px;
    margin-left: 6px;
    border-radius: 3px;
    background: var(--line);
    vertical-align: middle;
  }
  i {
    display: block;
    height: 6px;
    background: var(--series-1);
  }
</style>
