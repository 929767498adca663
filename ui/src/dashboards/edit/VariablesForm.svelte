<!-- A dashboard's variables, in the order in which they may refer to each other. -->
<script lang="ts">
  import type { Variable } from "../data/model";
  import { newTarget } from "../data/model";
  import { queryOf, VARIABLE_TYPES } from "../data/variables";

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
    <label class="choice"><input type="checkbox" bind:checked={variable.multi} /> Several</label>
    <label class="choice"><input type="checkbox" bind:checked={variable.includeAll} /> All</label>
    <button type="button" class="plain" onclick={() => variables.splice(at, 1)}>Remove</button>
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
