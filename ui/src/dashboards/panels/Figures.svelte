<!-- Stats, gauges and bar gauges: each series reduced to one value. -->
<script lang="ts">
  import { cssColor } from "../../shared/charts/colors";
  import { reduce, SERIES_MAX } from "../../shared/charts/lines";
  import Sparkline from "../../shared/charts/Sparkline.svelte";
  import { boundsOf, configOf, display, shareOf, withField } from "../data/fields";
  import type { Bindings } from "../data/interpolate";
  import { linkOf } from "../data/links";
  import { regexOf, typeOf, type Panel } from "../data/model";
  import type { PanelData } from "../data/queries";
  import { withNames } from "../data/transform";
  import Anchor from "./Anchor.svelte";

  let { panel, data, bindings }: { panel: Panel; data: PanelData; bindings: Bindings } = $props();

  /** The panel type singlestat has its own names. */
  const LEGACY = new Map(Object.entries({ avg: "mean", total: "sum", current: "lastNotNull" }));
  /** Three fifths of a circle around (50, 50). */
  const ARC = "M 9.1 63.3 A 43 43 0 1 1 90.9 63.3";

  const type = $derived(typeOf(panel));
  const { reduceOptions, colorMode, graphMode, textMode } = $derived(panel.options ?? {});
  const figures = $derived.by(() => {
    const reducer = reduceOptions?.calcs?.[0] ?? LEGACY.get(panel.valueName ?? "current") ?? panel.valueName!;
    const fields = reduceOptions?.fields ? regexOf(reduceOptions.fields) : /^/;
    const all = withNames(panel, data.series).flatMap((series) => {
      const config = configOf(panel, series, bindings);
      // With the table format, the field is a label, such as a version.
      const label =
        reduceOptions?.fields && Object.entries(series.labels).find(([name]) => fields.test(name));
      const isChosen = fields.test(series.name) || fields.test("Value") || label;
      const value = label && !fields.test("Value") ? label[1] : reduce(series.values, reducer);
      return isChosen ? [{ series, config, value }] : [];
    });
    const numbers = all.map(({ value }) => (typeof value === "number" ? value : null));
    return all.map(({ series, config, value }, at) => {
      const bounds = boundsOf(config, numbers);
      const { text, color } = display(value, config, bounds);
      return {
        name: config.displayName,
        text: textMode === "name" ? config.displayName : text,
        color: color && cssColor(color),
        share: shareOf(numbers[at]!, bounds),
        trend: graphMode === "area" ? series.values.map((it) => it ?? 0) : [],
        link: linkOf(`${config.links?.[0]?.url ?? ""}`, withField(bindings, series)),
      };
    });
  });
  const hasNames = $derived(textMode !== "name" && (figures.length > 1 || textMode === "value_and_name"));
</script>

<ul class={[type, { several: figures.length > 1 }]}>
  {#each figures.slice(0, SERIES_MAX) as { name, text, color, share, trend, link }, at (at)}
    <li>
      {#if hasNames}<span class="name quiet" title={name}>{name}</span>{/if}
      {#if type === "gauge"}
        <svg viewBox="0 0 100 70" aria-hidden="true">
          <path d={ARC} />
          <path
            d={ARC}
            pathLength="1"
            stroke-dasharray="{share} 2"
            style:stroke={color ?? "var(--series-1)"}
          />
        </svg>
      {:else if type === "bargauge"}
        <span class="track"><i style:width="{share * 100}%" style:background={color}></i></span>
      {/if}
      <b
        style:--length={text.length}
        style:color={type === "stat" && colorMode !== "none" ? color : undefined}
      >
        <Anchor {link}>{text}</Anchor>
      </b>
      {#if type === "stat" && trend.length > 1}<Sparkline values={trend} />{/if}
    </li>
  {/each}
  {#if figures.length > SERIES_MAX}<li class="warn">and {figures.length - SERIES_MAX} more</li>{/if}
</ul>

<style>
  ul {
    display: flex;
    flex: 1;
    flex-wrap: wrap;
    align-content: safe center;
    gap: 4px clamp(20px, 5cqw, 56px);
    min-height: 0;
    margin: 0;
    padding: 0 var(--inset, 14px) 8px;
    list-style: none;
  }
  li {
    min-width: 0;
  }
  .name {
    display: block;
    overflow: hidden;
    font-size: 12.5px;
    text-overflow: ellipsis;
    white-space: nowrap;
  }
  b {
    font-weight: 550;
    white-space: nowrap;
  }
  .stat b {
    display: block;
    /* A character is about 0.6 em wide. */
    font-size: clamp(11px, min(max(14px, min(14cqw, 26cqh)), 140cqw / var(--length)), 30px);
    line-height: 1.15;
    white-space: normal;
  }
  .stat.several b {
    font-size: 17px;
  }
  .gauge {
    align-content: stretch;
    justify-content: center;
    gap: 4px 12px;
  }
  .gauge li {
    position: relative;
    flex: 1 1 70px;
    min-height: 60px;
    text-align: center;
  }
  svg {
    position: absolute;
    inset: 0;
    width: 100%;
    height: 100%;
  }
  .several svg {
    top: 18px;
    height: calc(100% - 18px);
  }
  path {
    fill: none;
    stroke: var(--line);
    stroke-width: 7;
  }
  .gauge b {
    position: absolute;
    inset: 54% 0 auto;
    font-size: clamp(13px, min(12cqw, 12cqh), 28px);
  }
  .gauge.several b {
    font-size: 14px;
  }
  .bargauge {
    display: grid;
    grid-template-columns: minmax(24px, 1fr) auto;
    gap: 2px 8px;
    font-size: 13px;
  }
  .bargauge.several {
    grid-template-columns: fit-content(45%) minmax(16px, 1fr) auto;
  }
  .bargauge li {
    display: grid;
    grid-column: 1 / -1;
    grid-template-columns: subgrid;
    align-items: center;
  }
  .bargauge b {
    text-align: right;
  }
  /* Names need the bars' place. */
  @container (max-width: 220px) {
    .bargauge.several {
      grid-template-columns: minmax(0, 1fr) auto;
      font-size: 11.5px;
      line-height: 1.3;
    }
    .name {
      font-size: 11.5px;
    }
    .several .track {
      grid-area: 2 / 1 / 3 / 3;
    }
    .several i {
      height: 4px;
    }
  }
  .track {
    overflow: hidden;
    border-radius: 4px;
    background: var(--line);
  }
  i {
    display: block;
    height: 8px;
    background: var(--series-1);
  }
</style>
