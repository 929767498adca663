<!-- A service's latency as its callers measure it, which includes the network and the accept queue. -->
<script lang="ts">
  import { query } from "../../shared/api/client";
  import { known } from "../../shared/api/rows";
  import ChartPanel from "../../shared/charts/ChartPanel.svelte";
  import { createSource } from "../../shared/charts/source.svelte";
  import { rangeOf, withRatesByTime } from "../../shared/filter/statement";
  import { clock } from "../../shared/state/clock.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { chartQueries, lines, statements } from "../service";

  let { service }: { service: string } = $props();

  const source = createSource(async (time, signal) => {
    const [sql, range] = [statements(service, time, view.filter).callerLatency, clock.settled(time)];
    return withRatesByTime(await query(sql, signal), rangeOf(sql, range));
  });
</script>

<ChartPanel
  title="Latency for callers"
  about="client side, where observed"
  unit="µs"
  {source}
  lines={lines(
    { name: "p95", of: (row) => known(row, "p95"), color: "--series-1" },
    { name: "p50", of: (row) => known(row, "p50"), color: "--series-3" },
  )}
  query={chartQueries(service, view.filter, true).callerLatency}
/>
