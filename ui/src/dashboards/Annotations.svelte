<!-- One annotation query of a dashboard: its switch, and its events as a list. -->
<script lang="ts">
  import { untrack } from "svelte";

  import { createResource } from "../shared/api/resource.svelte";
  import Dropdown from "../shared/controls/Dropdown.svelte";
  import { dateTime, period } from "../shared/format";
  import { clock } from "../shared/state/clock.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import { view } from "../shared/state/view.svelte";
  import { runAnnotation, type Annotated } from "./data/annotations";
  import type { Bindings } from "./data/interpolate";
  import type { Annotation } from "./data/model";

  interface Props {
    annotation: Annotation;
    /** The URL parameter that has the state of the switch. */
    parameter: string;
    bindings: Bindings;
    beat: number;
    /** Called with what the charts should mark. */
    onfound: (found?: Annotated) => void;
  }
  let { annotation, parameter, bindings, beat, onfound }: Props = $props();

  const name = $derived(`${annotation.name || "Events"}`);
  const isOn = $derived(view.get(parameter) ? view.get(parameter) === "on" : annotation.enable !== false);
  const found = createResource(
    async (signal) => {
      void beat;
      if (!isOn) return undefined;
      return runAnnotation(annotation, { range: clock.range(view.time), now: clock.now(), bindings }, signal);
    },
    { live: false },
  );
  const shown = $derived(found.failure ? undefined : found.data);
  $effect(() => {
    const current = shown;
    untrack(() => onfound(current));
    return () => untrack(() => onfound());
  });
</script>

{#if !annotation.hide}
  <label>
    <input type="checkbox" checked={isOn} onchange={() => view.set({ [parameter]: isOn ? "off" : "on" })} />
    {name}
  </label>
  {#if shown?.events.length}
    <div class="list">
      <Dropdown label="{shown.events.length} {shown.events.length === 1 ? 'event' : 'events'}">
        <!-- svelte-ignore a11y_no_noninteractive_tabindex (the keyboard must be able to scroll it) -->
        <ul aria-label={name} tabindex="0">
          {#each shown.events as event, at (at)}
            <li>
              <span class="quiet">
                {event.to > event.from
                  ? period(event, preferences.zone, dateTime)
                  : dateTime(event.from, preferences.zone)}
              </span>
              {event.text}
            </li>
          {/each}
        </ul>
      </Dropdown>
    </div>
  {/if}
{/if}
{#if found.failure}<p class="bad" role="alert">{name}: {found.failure.message}</p>{/if}
{#each shown?.notes ?? [] as note (note)}<p class="quiet">{name}: {note}</p>{/each}

<style>
  label {
    display: flex;
    align-items: center;
    gap: 6px;
  }
  input {
    margin: 0;
  }
  p {
    align-self: center;
  }
  @media (min-width: 701px) {
    .list :global(details > div) {
      inset-inline: 0 auto;
    }
  }
  ul {
    display: grid;
    gap: 6px;
    overflow-y: auto;
    max-height: 320px;
    margin: 0;
    padding: 0;
    list-style: none;
    overflow-wrap: anywhere;
  }
  li span {
    display: block;
  }
</style>
