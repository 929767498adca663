<!-- The causes of the current problems, each in one sentence with links to the evidence. -->
<script lang="ts">
  import { incidentLink } from "../incidents/incidents";
  import Sentence from "../shared/controls/Sentence.svelte";
  import { CONDITIONS } from "../shared/api/conditions";
  import type { Finding } from "../shared/api/diagnosis";
  import { BASE } from "../shared/state/base";
  import { serviceLink } from "../shared/state/view.svelte";

  let { findings }: { findings: Finding[] } = $props();

  const AFFECTED_MAX = 8;
  /** More would push the services off the screen. */
  const OPEN_MAX = 2;
  const SHOWN_MAX = 4;
</script>

<section aria-label="Diagnosis">
  {#each findings.slice(0, SHOWN_MAX) as { incident, summary, service, state, affected, evidence }, at (at)}
    <article class={CONDITIONS[state].light}>
      <h2><Sentence text={summary} /></h2>
      <details open={at < OPEN_MAX}>
        <summary class="quiet">Evidence</summary>
        <ul aria-label="Evidence for {service}">
          {#each evidence as { text, link }, at (at)}
            <li><a href={BASE + link}><Sentence {text} /></a></li>
          {/each}
        </ul>
        {#if incident}<p><a href={incidentLink(incident)}>Open the incident</a></p>{/if}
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
  {#if findings.length > SHOWN_MAX}
    <details class="more">
      <summary class="quiet">{findings.length - SHOWN_MAX} more problems</summary>
      <ul>
        {#each findings.slice(SHOWN_MAX) as { incident, summary, service }, at (at)}
          <li>
            <a href={incident ? incidentLink(incident) : serviceLink(service)}><Sentence text={summary} /></a>
          </li>
        {/each}
      </ul>
    </details>
  {/if}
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
  summary {
    width: fit-content;
    margin-top: 4px;
    padding: 3px 0;
    font-size: 13px;
    cursor: pointer;
  }
  .more {
    margin-bottom: 12px;
    overflow-wrap: anywhere;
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
