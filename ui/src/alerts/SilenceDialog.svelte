<!-- Button and form that add a silence. -->
<script lang="ts">
  import ChangeDialog from "./ChangeDialog.svelte";

  let { name, matchers = "" }: { name: string; matchers?: string } = $props();

  const HOURS = { "1 hour": 1, "4 hours": 4, "1 day": 24, "1 week": 168 };
</script>

<ChangeDialog
  {name}
  title="Silence the matching alerts"
  change={(field) => ({
    add_silence: {
      matchers: field("matchers"),
      seconds: Number(field("seconds")),
      comment: field("comment"),
    },
  })}
>
  <label>
    Matchers, such as service=~"test-.*"
    <textarea class="code" name="matchers" rows="4" required value={matchers}></textarea>
  </label>
  <label>
    Duration
    <select name="seconds">
      {#each Object.entries(HOURS) as [text, hours] (text)}<option value={hours * 3600}>{text}</option>{/each}
    </select>
  </label>
  <label>Comment <input name="comment" /></label>
</ChangeDialog>
