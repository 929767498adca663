<!-- Buttons that copy a panel's data in various formats. -->
<script lang="ts">
  let { forms }: { forms: { name: string; text: () => string }[] } = $props();

  let copied = $state("");

  async function copy(name: string, text: string) {
    try {
      await navigator.clipboard.writeText(text);
      copied = `${name} copied`;
    } catch {
      // The clipboard API is only available on HTTPS and localhost.
      copied = "Clipboard access denied";
    }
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
