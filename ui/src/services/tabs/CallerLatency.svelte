<!-- A service's latency as its callers measure it, which includes the network and the accept queue. -->
<script lang="ts">
  import ChartPanel from "../../shared/charts/ChartPanel.svelte";
  import { createSource } from "../../shared/charts/source.svelte";
  import { view } from "../../shared/state/view.svelte";
  import { lines, loadTraffic } from "../service";

  let { service }: { service: string } = $props();

  const source = createSource((time, signal) =>
    loadTraffic(service, time, view.filter, signal, { as_clients: true }),
  );
</script>

<ChartPanel
  title="Latency for callers"
  about="client side, where observed"
  unit="µs"
  {source}
  lines={lines(
    { name: "p95", of: (figures) => figures.p95_us, color: "--series-1" },
    { name: "p50", of: (figures) => figures.p50_us, color: "--series-3" },
  )}
  query={source.current.data && { language: "sql", text: source.current.data.charts.latency }}
/>
