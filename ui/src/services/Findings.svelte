<!-- The causes of the current problems, each in one sentence with links to the evidence. -->
<script lang="ts">
  import { CONDITIONS } from "../shared/api/conditions";
  import { parts, type Finding } from "../shared/api/diagnosis";
  import { serviceLink } from "../shared/state/view.svelte";

  let { findings }: { findings: Finding[] } = $props();

  const AFFECTED_MAX = 8;
  /** More would push the services off the screen. */
  const OPEN_MAX = 2;
</script>

{#snippet sentence(text: string)}
  {#each parts(text) as part, at (at)}{#if at % 2}<code>{part}</code>{:else}{part}{/if}{/each}
{/snippet}

<section aria-label="Diagnosis">
  {#each findings as { summary, service, state, affected, evidence }, at (service)}
    <article class={CONDITIONS[state].light}>
      <h2>{@render sentence(summary)}</h2>
      <details open={at < OPEN_MAX}>
        <summary class="quiet">Evidence</summary>
        <ul aria-label="Evidence for {service}">
          {#each evidence as { text, link }, at (at)}
            <li><a href={link}>{@render sentence(text)}</a></li>
          {/each}
        </ul>
        {#if affected.length}
          <p class="quiet">
            Affects
            {#each affected.slice(0, AFFECTED_MAX) as name, at (name)}{at ? ", " : ""}<a
                href={serviceLink(name)}
              >
                {name}
              </a>{/each}
            {#if affected.length > AFFECTED_MAX}and {affected.length - AFFECTED_MAX} more{/if}
          </p>
        {/if}
      </details>
    </article>
  {/each}
</section>

<style>
  article {
    margin-bottom: 12px;
    padding: 14px 16px 12px;
    border: 1px solid var(--line);
    border-left: 4px solid var(--bad);
    border-radius: var(--radius);
    background: var(--surface);
    overflow-wrap: anywhere;
  }
  article.errors {
    border-left-color: var(--warn);
  }
  h2 {
    max-width: 110ch;
    font-size: 16px;
    font-weight: 550;
  }
  code {
    padding: 1px 4px;
    border-radius: 4px;
    background: var(--raised);
    font-size: 0.9em;
  }
  summary {
    width: fit-content;
    margin-top: 4px;
    padding: 3px 0;
    font-size: 13px;
    cursor: pointer;
  }
  ul {
    margin: 0;
    padding-left: 18px;
  }
  li {
    padding: 2px 0;
  }
  li::marker {
    color: var(--quiet);
  }
  p {
    margin-top: 6px;
    font-size: 13px;
  }
  p a {
    color: inherit;
    text-decoration: underline;
  }
</style>
