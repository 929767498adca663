<!-- Segmented control whose options are links. -->
<script lang="ts">
  interface Choice {
    name: string;
    href: string;
    isChosen: boolean;
    title?: string;
    /** The number of rows that it opens, if its name has that. */
    count?: number;
  }
  let { label, choices }: { label: string; choices: Choice[] } = $props();
</script>

<nav aria-label={label}>
  {#each choices as { name, href, isChosen, title, count } (name)}
    <a {href} {title} data-count={count} aria-current={isChosen ? "true" : undefined}>{name}</a>
  {/each}
</nav>

<style>
  nav {
    display: flex;
    overflow-x: auto;
    border: 1px solid var(--line);
    border-radius: 7px;
    background: var(--surface);
    scrollbar-width: none;
  }
  a {
    padding: 6px 12px;
    color: var(--quiet);
    white-space: nowrap;
  }
  a:hover {
    color: var(--text);
    text-decoration: none;
  }
  a:focus-visible {
    outline-offset: -2px;
  }
  [aria-current] {
    background: var(--accent-ground);
    color: var(--text);
  }
</style>
