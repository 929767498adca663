<!-- Status indicator, with a text alternative for users who cannot see the color. -->
<script lang="ts">
  import type { State } from "../api/conditions";

  const WORDS = { failing: "failing", errors: "some errors", fine: "healthy", unknown: "unknown" };
  let { state, words = WORDS[state] }: { state: State | "unknown"; words?: string } = $props();
</script>

<i class={state} title={words}><span class="unseen">{words}</span></i>

<style>
  i {
    position: relative;
    display: inline-block;
    flex: none;
    width: 8px;
    height: 8px;
    border-radius: 50%;
    background: var(--good);
  }
  .errors {
    background: var(--warn);
  }
  .unknown {
    border: 1.5px solid var(--quiet);
    background: none;
  }
  /* A diamond, so that the state does not depend on color alone. */
  .failing {
    border-radius: 1px;
    background: var(--bad);
    transform: rotate(45deg);
  }
</style>
