<!-- Inline trend line. Decorative: the value itself is displayed next to it. -->
<script lang="ts">
  /** One value per time bucket; 0 for empty buckets. */
  let { values, color = "var(--series-1)" }: { values: number[]; color?: string } = $props();

  const HEIGHT = 22;
  const line = $derived.by(() => {
    const most = Math.max(...values) || 1;
    return values
      .map((value, at) => `${at},${(HEIGHT - 1 - (value / most) * (HEIGHT - 3)).toFixed(1)}`)
      .join(" ");
  });
</script>

{#if values.length > 1}
  <svg viewBox="0 0 {values.length - 1} {HEIGHT}" preserveAspectRatio="none" aria-hidden="true" style:color>
    <polygon points="0,{HEIGHT} {line} {values.length - 1},{HEIGHT}" />
    <polyline points={line} />
  </svg>
{/if}

<style>
  svg {
    display: block;
    width: 112px;
    height: 22px;
  }
  polygon {
    fill: currentColor;
    opacity: 0.13;
  }
  polyline {
    fill: none;
    stroke: currentColor;
    stroke-width: 1.4;
    vector-effect: non-scaling-stroke;
  }
</style>
