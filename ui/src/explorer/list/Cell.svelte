<!-- The content of one column in a row of the list. -->
<script lang="ts">
  import Value from "../../shared/filter/Value.svelte";
  import { bytes, duration } from "../../shared/format";
  import { toneOf } from "../logs/logs";
  import { requestTitle } from "../signals";

  interface Props {
    tag: string;
    values: Record<string, string>;
    /** Opens the row. */
    href: string;
    page?: string;
    hasProtocol: boolean;
  }
  let { tag, values, href, page, hasProtocol }: Props = $props();

  /** No screen shows more of a line. */
  const CHARACTERS_MAX = 400;

  /** By their numbers. Unlike HTTP's, few people know these. */
  const DNS_CODES = ["", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"];

  const codeName = $derived(values.protocol === "DNS" ? DNS_CODES[Number(values.code)] : undefined);
  const value = $derived(values[tag] ?? "");
  const status = $derived(values.status ?? "");
  const tone = $derived({ "server error": "bad", timeout: "bad", "client error": "warn" }[status] ?? "quiet");
  const ok = (status: string) => status.replace("normal", "ok");
</script>

{#if tag === "request"}
  {const title = $derived(
    requestTitle({ type: values.method!, resource: values.resource || values.endpoint! }),
  )}
  <a {href} {title}>
    <small class="narrow">{values.server}</small>
    {#if hasProtocol}<small class="roomy">{values.protocol}</small>{/if}
    {title || "(no details)"}
  </a>
{:else if tag === "body"}
  <a {href} class="code">{value.slice(0, CHARACTERS_MAX) || "(empty)"}</a>
{:else if tag === "span_name"}
  <a {href} title={value}><small class="narrow">{values.service}</small> {value || "(no name)"}</a>
{:else if tag === "status"}
  <span class={tone} title={values.exception}>
    {#if Number(values.code)}<Value tag="code" value={values.code!} {page}>
        {codeName ?? values.code}
      </Value>{/if}
    {#if !Number(values.code) || codeName || status !== "normal"}<Value
        {tag}
        value={ok(status)}
        {page}
      />{/if}
  </span>
{:else if tag === "level"}
  <span class={toneOf(value)}>
    {#if value !== "unknown"}<Value {tag} {value} {page} />{/if}
  </span>
{:else if tag === "duration"}
  <span class={{ bad: tone === "bad" }}>{duration(Number(value) || null)}</span>
{:else if tag === "size"}
  {bytes(Number(value) || null)}
{:else if tag !== "other"}
  <span title={value.slice(0, CHARACTERS_MAX)}><Value {tag} {value} {page} /></span>
{:else if values.other_status && status && values.other_status !== status}
  <span class="warn">{ok(values.other_status)}</span>
{:else if values.other_status}
  <span class="quiet">{duration(Number(values.other_duration) || null)}</span>
{/if}

<style>
  a {
    color: var(--text);
  }
  small {
    margin-right: 4px;
    color: var(--quiet);
    font-size: 12px;
  }
</style>
