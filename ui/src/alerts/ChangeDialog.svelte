<!-- Button that opens a form and posts the change that it describes to /v1/alerts. -->
<script lang="ts">
  import type { Snippet } from "svelte";

  import { post } from "../shared/api/client";
  import type { Schema } from "../shared/api/types";
  import FormDialog from "../shared/controls/FormDialog.svelte";
  import { clock } from "../shared/state/clock.svelte";

  interface Props {
    /** The button's text. */
    name: string;
    title: string;
    /** Builds the request from the values of the form's fields. */
    change: (field: (name: string) => string) => Schema["AlertChange"];
    /** Whether to show the response instead of closing. */
    showsResult?: boolean;
    children?: Snippet;
  }
  let { name, title, change, showsResult = false, children }: Props = $props();

  async function submit(form: FormData) {
    const body = change((field) => `${form.get(field) ?? ""}`);
    const { summary, warnings } = await post<Schema["AlertChangeResponse"]>("/v1/alerts", body);
    clock.refresh();
    return showsResult ? [...summary, ...warnings.map((text) => `warning: ${text}`)] : undefined;
  }
</script>

<FormDialog {name} {title} {submit} {children} />
