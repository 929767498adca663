<!-- A dashboard's variables, in the order in which they may refer to each other. -->
<script lang="ts">
  import { ask } from "../../shared/controls/question";
  import type { Variable } from "../data/model";
  import { newTarget } from "../data/model";
  import { defaultsOf, queryOf, setDefaults, VARIABLE_TYPES } from "../data/variables";

  let { variables = $bindable() }: { variables: Variable[] } = $props();

  const EXAMPLES: Record<string, string> = {
    query: "label_values(up, job), or SELECT …",
    custom: "a, b, c",
    interval: "1m, 5m, 1h",
  };

  function setQuery(variable: Variable, query: string) {
    const isSql = /^\s*(select|show|with)\b/i.test(query);
    if (isSql || /^\s*(select|show|with)\b/i.test(queryOf(variable))) {
      variable.datasource = newTarget(isSql ? "sql" : "promql", "").datasource;
    }
    variable.query = query;
  }

  function setDefault(variable: Variable, text: string) {
    const values = variable.multi ? text.split(",") : [text];
    setDefaults(variable, values.map((value) => value.trim()).filter(Boolean));
  }

  async function remove({ name }: Variable, at: number) {
    if (!name || (await ask(`Remove the variable $${name}?`, "Remove"))) variables.splice(at, 1);
  }
</script>

{#each variables as variable, at (at)}
  <div role="group" aria-label="Variable {at + 1}">
    <input aria-label="Name" placeholder="name" required pattern="\w+" size="10" bind:value={variable.name} />
    <select aria-label="Type" bind:value={variable.type}>
      {#each new Set([...VARIABLE_TYPES, variable.type]) as type (type)}<option>{type}</option>{/each}
    </select>
    <input
      class="code values"
      aria-label="Values"
      placeholder={EXAMPLES[variable.type]}
      value={queryOf(variable)}
      onchange={({ currentTarget }) => setQuery(variable, currentTarget.value)}
    />
    <input
      aria-label="Default"
      placeholder="default"
      size="10"
      value={defaultsOf(variable).join(", ")}
      onchange={({ currentTarget }) => setDefault(variable, currentTarget.value)}
    />
    <label class="choice"><input type="checkbox" bind:checked={variable.multi} /> Several</label>
    <label class="choice"><input type="checkbox" bind:checked={variable.includeAll} /> All</label>
    <button type="button" class="plain" onclick={() => remove(variable, at)}>Remove</button>
  </div>
{/each}
<p>
  <button
    type="button"
    class="plain"
    onclick={() => variables.push({ name: "", type: "query", query: "", sort: 1 })}
  >
    Add variable
  </button>
  <span class="quiet">Queries and titles refer to one as $name.</span>
</p>

<style>
  div {
    display: flex;
    flex-wrap: wrap;
    align-items: center;
    gap: 6px 10px;
  }
  .values {
    flex: 1 1 240px;
  }
</style>
