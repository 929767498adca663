<!-- Controls for the time range, time zone and auto-refresh. -->
<script lang="ts">
  import { copyText } from "../controls/clipboard";
  import { dateTime, period } from "../format";
  import { clock } from "../state/clock.svelte";
  import { freshness } from "../state/freshness.svelte";
  import { preferences } from "../state/preferences.svelte";
  import { DEFAULT_TIME, parseDuration, formatDuration, timeParameters } from "../state/url";
  import { view } from "../state/view.svelte";

  const SPANS = ["5m", "15m", "1h", "3h", "6h", "12h", "1d", "3d", "7d", "30d"].map((name) => ({
    name,
    last: parseDuration(name) ?? 0,
  }));

  let panel: HTMLDetailsElement;
  let from = $state("");
  let to = $state("");
  let isCopied = $state(false);

  const zone = $derived(preferences.zone);
  const isRelative = $derived("last" in view.time);
  const shown = $derived.by(() => {
    const time = view.time;
    if ("last" in time) return `Last ${formatDuration(time.last)}`;
    return period(time, zone, dateTime);
  });

  /** Prefills the inputs with the current range. */
  function opened() {
    isCopied = false;
    const range = clock.range(view.time);
    [from, to] = [inputText(range.from), inputText(range.to)];
  }

  const seconds = (text: string) => Date.parse(zone === "UTC" ? `${text}Z` : text) / 1000;
  const inputText = (time: number) => (Number.isNaN(time) ? "" : dateTime(time, zone).replace(" ", "T"));

  /** Converts the inputs too, or Apply would shift the range by the difference between the zones. */
  function switchZone() {
    const range = { from: seconds(from), to: seconds(to) };
    preferences.zone = zone === "UTC" ? "local" : "UTC";
    [from, to] = [inputText(range.from), inputText(range.to)];
  }

  function apply(event: SubmitEvent) {
    event.preventDefault();
    if (!(seconds(from) < seconds(to))) return;
    view.setTime({ from: seconds(from), to: seconds(to) });
    panel.open = false;
  }

  /** Copies a permalink with an absolute time range. */
  async function copyLink() {
    const href = view.linkHere(timeParameters(clock.range(view.time)));
    isCopied = await copyText(new URL(href, location.href).href);
  }

  function leave(event: Event) {
    if (event instanceof KeyboardEvent ? event.key === "Escape" : !panel.contains(event.target as Node)) {
      panel.open = false;
    }
  }
</script>

<svelte:window onpointerdown={leave} onkeydown={leave} />

<div class="time">
  <details bind:this={panel} ontoggle={() => panel.open && opened()}>
    <summary class="button" aria-label="Time: {shown}">{shown} <span class="quiet">▾</span></summary>
    <div class="panel">
      <div class="spans">
        {#each SPANS as { name, last } (name)}
          <a
            href={view.linkHere(timeParameters({ last }))}
            aria-current={"last" in view.time && view.time.last === last ? "true" : undefined}
            onclick={() => (panel.open = false)}
          >
            {name}
          </a>
        {/each}
      </div>
      <form onsubmit={apply}>
        <label>From <input type="datetime-local" step="1" required bind:value={from} /></label>
        <label>To <input type="datetime-local" step="1" required bind:value={to} /></label>
        <button class="main" disabled={!(seconds(from) < seconds(to))}>Apply</button>
        {#if seconds(from) >= seconds(to)}<p role="status">The end must be after the start.</p>{/if}
      </form>
      <p>
        Time zone:
        <button class="plain" onclick={switchZone}>
          {zone === "UTC" ? "UTC" : Intl.DateTimeFormat().resolvedOptions().timeZone}
        </button>
        <button class="plain copy" onclick={copyLink}>{isCopied ? "Copied" : "Copy permalink"}</button>
      </p>
    </div>
  </details>
  {#if isRelative}
    <button
      class="live"
      aria-pressed={!clock.isPaused}
      title="{clock.isPaused ? 'Resume auto-refresh' : 'Pause auto-refresh'} (p)"
      onclick={() => (clock.isPaused = !clock.isPaused)}
    >
      <i class={{ paused: clock.isPaused, stale: freshness.isStale }}></i>
      {clock.isPaused ? "Paused" : freshness.isStale ? "Stale" : "Live"}
    </button>
  {:else}
    <a class="button" href={view.linkHere(timeParameters(DEFAULT_TIME))}>Now</a>
  {/if}
</div>

<style>
  .time {
    display: flex;
    gap: 8px;
  }
  details {
    position: relative;
  }
  summary {
    list-style: none;
    user-select: none;
  }
  .panel {
    position: absolute;
    right: 0;
    top: 40px;
    z-index: 5;
    display: grid;
    grid-template-columns: minmax(0, 1fr);
    gap: 14px;
    width: min(340px, 100vw - 24px);
    padding: 14px;
    border: 1px solid var(--line);
    border-radius: var(--radius);
    background: var(--surface);
    box-shadow: 0 8px 28px #0003;
  }
  .spans {
    display: grid;
    grid-template-columns: repeat(5, 1fr);
    gap: 6px;
  }
  .spans a {
    padding: 5px 0;
    border-radius: 6px;
    background: var(--raised);
    color: var(--text);
    text-align: center;
  }
  .spans a[aria-current] {
    background: var(--accent);
    color: var(--surface);
  }
  form,
  label {
    display: grid;
    gap: 8px;
  }
  label {
    grid-template-columns: 44px minmax(0, 1fr);
    align-items: center;
  }
  button.main {
    justify-content: center;
  }
  button:disabled {
    opacity: 0.5;
  }
  p {
    color: var(--quiet);
    font-size: 13px;
  }
  .copy {
    float: right;
  }
  .live i {
    width: 7px;
    height: 7px;
    border-radius: 50%;
    background: var(--good);
  }
  .live i.stale {
    background: var(--warn);
  }
  .live i.paused {
    border-radius: 1px;
    background: var(--quiet);
  }
  @media (max-width: 700px) {
    .panel {
      right: -76px;
    }
  }
</style>
