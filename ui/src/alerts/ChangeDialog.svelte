<!-- Button that opens a form and posts the change that it describes to /v1/alerts. -->
<script lang="ts">
  import type { Snippet } from "svelte";

  import { ApiError, post } from "../shared/api/client";
  import type { Schema } from "../shared/api/types";
  import FormDialog from "../shared/controls/FormDialog.svelte";
  import { ask } from "../shared/controls/question";
  import { clock } from "../shared/state/clock.svelte";

  interface Props {
    /** The button's text. */
    name: string;
    title: string;
    /** Builds the request from the values of the form's fields. */
    change: (field: (name: string) => string) => Schema["AlertChange"];
    /** Whether to show the response instead of closing. */
    showsResult?: boolean;
    /** What the change would replace, if anything. The user is asked about that. */
    replaced?: (change: Schema["AlertChange"]) => string | Promise<string>;
    needs?: Schema["Role"];
    children?: Snippet;
  }
  let { name, title, change, showsResult = false, replaced, needs, children }: Props = $props();

  async function submit(form: FormData) {
    const body = change((field) => `${form.get(field) ?? ""}`);
    const lost = await replaced?.(body);
    if (lost && !(await ask(`Replace ${lost}?`, "Replace"))) throw new ApiError("Nothing was changed.", "");
    // A test that fails changes its receiver's status, too.
    const sent = post<Schema["AlertChangeResponse"]>("/v1/alerts", body).finally(() => clock.refresh());
    const { summary, warnings } = await sent;
    return showsResult ? [...summary, ...warnings.map((text) => `warning: ${text}`)] : undefined;
  }
</script>

<FormDialog {name} {title} {submit} {needs} {children} />
