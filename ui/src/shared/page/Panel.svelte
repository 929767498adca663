<!-- Framed page section. With `sql`, it links to its query. -->
<script lang="ts">
  import type { Snippet } from "svelte";

  import { view } from "../state/view.svelte";

  interface Props {
    title?: string;
    /** Subtitle. */
    about?: string;
    sql?: string;
    /** At the end of the title's line. */
    menu?: Snippet;
    children: Snippet;
  }
  let { title, about, sql, menu, children }: Props = $props();
</script>

<section class="panel" aria-label={title}>
  {#if title}
    <div class="head">
      <h2>{title}</h2>
      {#if about}<span class="quiet">{about}</span>{/if}
      {#if sql}
        <a class="sql" href={view.link("/console", { sql })} aria-label="Show the SQL for {title}">SQL</a>
      {/if}
      {@render menu?.()}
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
