<!-- The receivers of notifications, and the silences that hold notifications back. -->
<script lang="ts">
  import type { Schema } from "../shared/api/types";
  import { dateTime } from "../shared/format";
  import Panel from "../shared/page/Panel.svelte";
  import { preferences } from "../shared/state/preferences.svelte";
  import type { Alerting } from "./alerts";
  import ChangeDialog from "./ChangeDialog.svelte";
  import SilenceDialog from "./SilenceDialog.svelte";

  let { data }: { data: Alerting } = $props();

  const KINDS: Record<string, string> = { webhook: "Webhook", alertmanager: "Alertmanager" };
  const time = (seconds: number) => dateTime(seconds, preferences.zone);
  function replaced(change: Schema["AlertChange"]): string {
    const name = "set_receiver" in change && change.set_receiver.name;
    return data.receivers.some((it) => it.name === name) ? `the receiver ${name}` : "";
  }
  const matching = (id: number) =>
    data.rules.flatMap(({ alerts }) => alerts).filter((it) => it.silenced_by === id && !it.resolved_at)
      .length;
</script>

<Panel title="Receivers" about={data.receivers.length ? undefined : "None, so nobody is notified"}>
  <ul>
    {#each data.receivers as { name, kind, matchers, attempted_at, error } (name)}
      <li>
        <div class="text">
          <p><b>{name}</b> <span class="quiet">{KINDS[kind] ?? kind}</span></p>
          {#if matchers}<code>{matchers}</code>{/if}
          {#if attempted_at && error}
            <p class="bad">Failed at {time(attempted_at)}: {error}</p>
          {:else if attempted_at}
            <p class="quiet">Last notified at {time(attempted_at)}</p>
          {/if}
        </div>
        <ChangeDialog
          name="Test"
          title="Send a test notification to {name}"
          change={() => ({ test_receiver: { name } })}
          showsResult
        />
        <ChangeDialog
          name="Remove"
          title="Remove the receiver {name}"
          needs="admin"
          change={() => ({ remove_receiver: { name } })}
        />
      </li>
    {/each}
  </ul>
  <div class="foot">
    <ChangeDialog
      name="Add receiver"
      title="Add or replace a receiver"
      needs="admin"
      {replaced}
      change={(field) => ({
        set_receiver: {
          name: field("name"),
          kind: field("kind") === "alertmanager" ? "alertmanager" : "webhook",
          url: field("url"),
          matchers: field("matchers"),
          plaintext: field("plaintext") === "yes",
        },
      })}
    >
      <label>Name <input name="name" required autocomplete="off" /></label>
      <label>
        Kind
        <select name="kind">
          <option value="webhook">Webhook, such as Slack's</option>
          <option value="alertmanager">Alertmanager</option>
        </select>
      </label>
      <label>URL (never shown again) <input name="url" type="url" required autocomplete="off" /></label>
      <label>
        Encryption
        <select name="plaintext">
          <option value="no">Require https:// for other machines</option>
          <option value="yes">Allow http://</option>
        </select>
      </label>
      <label>Matchers (optional) <input name="matchers" placeholder={'severity="critical"'} /></label>
    </ChangeDialog>
  </div>
</Panel>

<Panel title="Silences" about={data.silences.length ? undefined : "None"}>
  <ul>
    {#each data.silences as { id, matchers, ends_at, comment } (id)}
      {const count = $derived(matching(id))}
      <li>
        <div class="text">
          <code>{matchers}</code>
          {#if comment}<p>{comment}</p>{/if}
          <p class="quiet">Until {time(ends_at)} · {count} {count === 1 ? "alert" : "alerts"}</p>
        </div>
        <ChangeDialog
          name="End"
          title="End the silence of {matchers}"
          change={() => ({ remove_silence: { id } })}
        />
      </li>
    {/each}
  </ul>
  <div class="foot"><SilenceDialog name="Add silence" /></div>
</Panel>
