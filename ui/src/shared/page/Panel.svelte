<!-- Framed page section. With `sql` or `promql`, it links to its query. -->
<script lang="ts">
  import type { Snippet } from "svelte";

  import { view } from "../state/view.svelte";

  interface Props {
    title?: string;
    /** Subtitle. */
    about?: string;
    sql?: string;
    promql?: string;
    children: Snippet;
  }
  let { title, about, sql, promql, children }: Props = $props();
</script>

<section class="panel" aria-label={title}>
  {#if title}
    <div class="head">
      <h2>{title}</h2>
      {#if about}<span class="quiet">{about}</span>{/if}
      {#if sql}
        <a class="sql" href={view.link("/console", { sql })} aria-label="Show the SQL for {title}">SQL</a>
      {:else if promql}
        <a
          class="sql"
          href={view.link("/explore", { query: promql })}
          aria-label="Show the PromQL for {title}"
        >
          PromQL
        </a>
      {/if}
    </div>
  {/if}
  {@render children()}
</section>

<style>
  .panel {
    min-width: 0;
    border: 1px solid var(--line);
    border-radius: var(--radius);
    background: var(--surface);
  }
  .head {
    display: flex;
    align-items: baseline;
    gap: 10px;
    padding: 10px 14px 6px;
  }
  .head span {
    font-size: 13px;
  }
  .sql {
    margin-left: auto;
    color: var(--quiet);
    font-size: 12px;
  }
</style>
