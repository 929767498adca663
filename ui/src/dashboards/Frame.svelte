<!-- What viewing and editing a dashboard share: the heading, the variables, and when to refresh. -->
<script lang="ts">
  import type { Snippet } from "svelte";

  import { createResource } from "../shared/api/resource.svelte";
  import { seconds } from "../shared/state/buckets";
  import Heading from "../shared/page/Heading.svelte";
  import { pageAt } from "../shared/page/pages";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { parseDuration, SELECTOR_TAGS } from "../shared/state/url";
  import { view } from "../shared/state/view.svelte";
  import { trusted, type Bindings } from "./data/interpolate";
  import { SEPARATOR, UI_VARIABLE } from "./data/links";
  import type { Model, Variable } from "./data/model";
  import { bindAll, dependsOn, VARIABLE_TYPES } from "./data/variables";
  import VariablePicker from "./VariablePicker.svelte";

  interface Props {
    model: Model;
    controls: Snippet;
    /** Follows the heading. */
    notices?: Snippet;
    children: Snippet<[Bindings, number]>;
  }
  let { model, controls, notices, children: content }: Props = $props();

  /** The UI refreshes ranges of up to an hour this often, and longer ones every minute. */
  const TICK_SECONDS = 10;

  const variables = $derived(model.templating?.list ?? []);
  /** On the bundled pages, the side bar sets these variables. */
  const isSelector = (name: string) =>
    pageAt(view.page)?.uses.includes("selector") && SELECTOR_TAGS.some((tag) => tag === name);
  const parameterOf = (name: string) => (isSelector(name) ? name : `var-${name}`);
  /** As text, so that other changes of the URL or the model do not reload anything. */
  const selection = $derived(
    JSON.stringify([variables, variables.map(({ name }) => view.get(parameterOf(name)))]),
  );
  const bound = createResource(
    (signal) => {
      const [list, texts] = JSON.parse(selection) as [Variable[], string[]];
      const chosen = new Map(list.map(({ name }, at) => [name, texts[at] ? texts[at].split(SEPARATOR) : []]));
      const bindings = new Map([[UI_VARIABLE, trusted("")]]);
      return bindAll(list, chosen, { range: clock.range(view.time), now: clock.now(), bindings }, signal);
    },
    { live: false },
  );
  /** The same object while the values are the same, so that panels do not run their queries twice. */
  const boundText = $derived(bound.data && JSON.stringify([...bound.data]));
  const bindings = $derived<Bindings | undefined>(boundText ? new Map(JSON.parse(boundText)) : undefined);
  const pickers = $derived(
    variables.filter(
      ({ name, type, hide }) =>
        VARIABLE_TYPES.includes(type) &&
        !["datasource", "constant"].includes(type) &&
        hide !== 2 &&
        name !== UI_VARIABLE &&
        !isSelector(name),
    ),
  );
  const ticks = $derived(
    seconds(view.time) > 3_600 ? 1 : (parseDuration(`${model.refresh}`) ?? 60) / TICK_SECONDS,
  );
  const beat = $derived(Math.floor(clock.tick / Math.max(ticks, 1)));

  /** The variables that depend on the changed one start over. */
  function choose(name: string, values: string[]) {
    const reset = [name];
    for (const other of variables) if (reset.some((it) => dependsOn(other, it))) reset.push(other.name);
    const changes = Object.fromEntries(reset.map((it) => [parameterOf(it), ""]));
    view.set({ ...changes, [parameterOf(name)]: values.join(SEPARATOR) });
  }
</script>

<Heading title={model.title} {controls} />
{@render notices?.()}
{#if bindings && pickers.length}
  <div class="variables">
    {#each pickers as variable, at (at)}
      <VariablePicker {variable} {bindings} choose={(values) => choose(variable.name, values)} />
    {/each}
  </div>
{/if}
<ResourceView of={bound}>
  {#if bindings}{@render content(bindings, beat)}{/if}
</ResourceView>

<style>
  .variables {
    display: flex;
    flex-wrap: wrap;
    gap: 8px;
    margin-bottom: 12px;
  }
</style>
