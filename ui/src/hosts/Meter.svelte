<!-- A share of a capacity, as a number and a bar that changes color near the limit. -->
<script lang="ts">
  import { percent } from "../shared/format";

  let { share }: { share: number | null } = $props();

  const color = $derived((share ?? 0) >= 0.9 ? "--bad" : (share ?? 0) >= 0.75 ? "--warn" : "--series-1");
</script>

<span class="meter">
  {percent(share)}
  <span class="track roomy">
    <i style:width="{Math.min(share ?? 0, 1) * 100}%" style:background="var({color})"></i>
  </span>
</span>

<style>
  .meter {
    display: inline-flex;
    align-items: center;
    gap: 8px;
  }
  .track {
    overflow: hidden;
    width: 90px;
    border-radius: 3px;
    background: var(--line);
  }
  i {
    display: block;
    height: 6px;
  }
</style>
