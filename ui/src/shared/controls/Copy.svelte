<!-- Buttons that copy a panel's data in various formats. -->
<script lang="ts">
  import { copyText } from "./clipboard";

  let { forms }: { forms: { name: string; text: () => string }[] } = $props();

  let copied = $state("");

  async function copy(name: string, text: string) {
    copied = (await copyText(text)) ? `${name} copied` : "Clipboard access denied";
    setTimeout(() => (copied = ""), 2_000);
  }
</script>

<span class="copy">
  <span class="quiet" role="status">{copied || "Copy as"}</span>
  {#each forms as { name, text } (name)}
    <button class="plain" aria-label="Copy as {name}" onclick={() => copy(name, text())}>{name}</button>
  {/each}
</span>

<style>
  .copy {
    display: inline-flex;
    gap: 10px;
    font-size: 12.5px;
  }
</style>
