<!-- Continues the explorer's selection in a query language, or returns from one. -->
<script lang="ts">
  import SegmentedControl from "../../shared/controls/SegmentedControl.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { LOGS, type Signal } from "../signals";

  let { signal, sql }: { signal: Signal; sql?: string } = $props();

  const language = $derived(signal === LOGS ? "LogQL" : "TraceQL");
  const selection = $derived(view.keeping("filter", "pattern", "box"));
  const choice = (name: string, page: string, parameters: Record<string, string | undefined>) => ({
    name,
    href: view.link(`/${page}`, parameters),
    isChosen: view.page === page,
  });
</script>

<SegmentedControl
  label="Query language"
  choices={[
    choice("Filter", signal.name, selection),
    choice("SQL", "console", { sql, dropped: selection.dropped }),
    choice(language, language.toLowerCase(), { ...selection, signal: signal.name }),
  ]}
/>
