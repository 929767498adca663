<!-- Help dialog for keyboard shortcuts and filter syntax. -->
<script lang="ts">
  import { ENTRIES } from "./navigation";

  let dialog: HTMLDialogElement;
  export const open = () => dialog.showModal();
</script>

<dialog bind:this={dialog} aria-labelledby="help">
  <h2 id="help">Keyboard shortcuts</h2>
  <dl>
    <dt><kbd>Ctrl</kbd> <kbd>K</kbd></dt>
    <dd>Search for a service, pod, host, address or trace ID</dd>
    {#each ENTRIES.filter((entry) => entry.key) as { key, name } (key)}
      <dt><kbd>g</kbd> <kbd>{key}</kbd></dt>
      <dd>{name}</dd>
    {/each}
    <dt><kbd>/</kbd></dt>
    <dd>Filter</dd>
    <dt><kbd>r</kbd></dt>
    <dd>Refresh now</dd>
    <dt><kbd>p</kbd></dt>
    <dd>Pause or resume auto-refresh</dd>
  </dl>
  <h2>Filters</h2>
  <dl>
    <dt><code>shop</code></dt>
    <dd>text in a service's name, a request or a log line</dd>
    <dt><code>host=web-1,web-2</code></dt>
    <dd>any of these; works with every tag</dd>
    <dt><code>endpoint~orders</code></dt>
    <dd>contains; also <code>!=</code>, <code>!~</code></dd>
    <dt><code>code=5xx</code></dt>
    <dd>also <code>status=error</code>, <code>level&gt;=warn</code></dd>
    <dt><code>duration&gt;250ms</code></dt>
    <dd>also <code>size&gt;1MB</code></dd>
    <dt><code>-curl</code></dt>
    <dd>exclude</dd>
  </dl>
  <form method="dialog"><button class="main">Close</button></form>
</dialog>

<style>
  dialog {
    width: min(480px, calc(100vw - 24px));
    padding: 20px;
    border: 1px solid var(--line);
    border-radius: 12px;
    background: var(--surface);
    color: var(--text);
  }
  dialog::backdrop {
    background: #0006;
  }
  dl {
    display: grid;
    grid-template-columns: max-content 1fr;
    gap: 6px 16px;
    margin: 10px 0 20px;
  }
  dd {
    margin: 0;
  }
</style>
