<!-- Downloads the listed rows, from the first page on, with the chosen columns. -->
<script lang="ts">
  import Dropdown from "../../shared/controls/Dropdown.svelte";
  import { csv, download } from "../../shared/csv";
  import { DOWNLOAD_ROWS_MAX, loadDownload, partsOf, type Listing } from "./list";

  let { listing }: { listing: Listing } = $props();

  /** It is about one list, and disappears with that. */
  let status = $derived.by(() => (void listing, ""));

  async function save(format: "csv" | "json") {
    const all = listing;
    status = "Loading …";
    try {
      const { entries, hasMore } = await loadDownload(all);
      const rows = entries.map(({ time, values }) => ({ time: isoTime(time), ...values }));
      const columns = ["time", ...partsOf(all.columns)].map((name) => ({ name }));
      const text = format === "csv" ? csv({ columns, rows: rows.map(Object.values) }) : JSON.stringify(rows);
      download(`${all.signal.name}.${format}`, text, format === "csv" ? "text/csv" : "application/json");
      const count = rows.length.toLocaleString("en");
      status = hasMore
        ? `Only the first ${count} rows were saved. Use SQL for more.`
        : rows.length === 1
          ? "Saved 1 row."
          : `Saved all ${count} rows.`;
    } catch (error) {
      status = `Failed: ${(error as Error).message}`;
    }
  }

  const isoTime = (micros: number) =>
    new Date(micros / 1e3).toISOString().replace("Z", `${`${micros % 1e3}`.padStart(3, "0")}Z`);
</script>

<Dropdown label="Download">
  <button onclick={() => save("csv")}>CSV</button>
  <button onclick={() => save("json")}>JSON</button>
  <p class="quiet" role="status">
    {status || `Up to ${DOWNLOAD_ROWS_MAX.toLocaleString("en")} rows. Durations are in microseconds.`}
  </p>
</Dropdown>
