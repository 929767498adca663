<!-- The agent's settings that would show more of a service. -->
<script lang="ts">
  import Hints from "../../profiles/Hints.svelte";
  import { serviceHints } from "../../profiles/profiles";
  import { createResource } from "../../shared/api/resource.svelte";
  import { clock } from "../../shared/state/clock.svelte";
  import { view } from "../../shared/state/view.svelte";

  let { service }: { service: string } = $props();

  // Reading a profile on every refresh would cost more than a chart.
  const hints = createResource((signal) => serviceHints(service, clock.range(view.time), signal), {
    live: false,
  });
</script>

<Hints hints={hints.data ?? []} />
