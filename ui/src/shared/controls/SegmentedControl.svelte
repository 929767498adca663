<!-- Segmented control whose options are links. -->
<script lang="ts">
  interface Choice {
    name: string;
    href: string;
    isChosen: boolean;
    title?: string;
  }
  let { label, choices }: { label: string; choices: Choice[] } = $props();
</script>

<nav aria-label={label}>
  {#each choices as { name, href, isChosen, title } (name)}
    <a {href} {title} aria-current={isChosen ? "true" : undefined}>{name}</a>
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
