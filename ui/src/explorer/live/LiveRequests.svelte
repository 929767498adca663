<!-- Requests as they complete, from the agents' stream. -->
<script lang="ts">
  import { termsOf } from "../../shared/api/page";
  import { createResource } from "../../shared/api/resource.svelte";
  import Empty from "../../shared/page/Empty.svelte";
  import { view } from "../../shared/state/view.svelte";
  import RowList from "../list/RowList.svelte";
  import { REQUESTS } from "../signals";
  import { tail } from "./tail.svelte";

  const live = tail(() => view.filter);
  const terms = createResource((signal) => termsOf(view.filter, "live", signal), { live: false });
  const ignored = $derived((terms.data ?? []).filter(({ problem }) => problem).map(({ text }) => text));
</script>

{#if ignored.length}
  <p class="note quiet">Ignoring filter terms that live tail does not support: {ignored.join(", ")}</p>
{/if}
{#if live.current?.failure}
  <p class="note bad" role="alert">{live.current.failure.message} {live.current.failure.advice}</p>
{/if}
{#if live.current?.note}<p class="note quiet">{live.current.note}</p>{/if}
{#if live.current?.rows.length}
  <RowList signal={REQUESTS} entries={live.current.rows} columns={REQUESTS.columns} />
{:else}
  <Empty title="Waiting for requests" hasTime={false}>
    <p>Requests appear here as soon as an agent sees them complete.</p>
  </Empty>
{/if}

<style>
  .note {
    padding: 0 14px 8px;
    font-size: 13px;
  }
</style>
