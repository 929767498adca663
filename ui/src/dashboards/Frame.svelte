<!-- What viewing and editing a dashboard share: the heading, the variables, and when to refresh. -->
<script lang="ts">
  import type { Snippet } from "svelte";
  import { SvelteMap } from "svelte/reactivity";

  import { createResource, isRetryable, RETRY_INTERVAL_MS } from "../shared/api/resource.svelte";
  import { seconds } from "../shared/state/buckets";
  import Heading from "../shared/page/Heading.svelte";
  import { pageAt } from "../shared/page/pages";
  import ResourceView from "../shared/page/ResourceView.svelte";
  import { clock } from "../shared/state/clock.svelte";
  import { parseDuration, SELECTOR_TAGS } from "../shared/state/url";
  import { view } from "../shared/state/view.svelte";
  import Annotations from "./Annotations.svelte";
  import { annotationsOf, type Annotated } from "./data/annotations";
  import { trusted, type Bindings } from "./data/interpolate";
  import { SEPARATOR, UI_VARIABLE } from "./data/links";
  import type { Model, Variable } from "./data/model";
  import { cutRepeats, repeatedNames } from "./data/repeats";
  import { bindAll, dependsOn, VARIABLE_TYPES, type Choice } from "./data/variables";
  import VariablePicker from "./VariablePicker.svelte";

  interface Props {
    model: Model;
    controls: Snippet;
    /** Follows the heading. */
    notices?: Snippet;
    children: Snippet<[Bindings, number, Annotated[]]>;
  }
  let { model, controls, notices, children: content }: Props = $props();

  /** The UI refreshes ranges of up to an hour this often, and longer ones every minute. */
  const TICK_SECONDS = 10;

  const variables = $derived(model.templating?.list ?? []);
  /** On the bundled pages, the side bar sets these variables. */
  const isSelector = (name: string) =>
    pageAt(view.page)?.uses.includes("selector") && SELECTOR_TAGS.some((tag) => tag === name);
  const parameterOf = (name: string) => (isSelector(name) ? name : `var-${name}`);
  const repeats = $derived(repeatedNames(model.panels ?? []));
  const choiceOf = ({ name }: Variable): [string, Choice] => {
    const text = view.get(parameterOf(name));
    return [name, { values: text ? text.split(SEPARATOR) : [], isRepeated: repeats.includes(name) }];
  };
  /** As text, so that other changes of the URL or the model do not reload anything. */
  const selection = $derived(JSON.stringify([variables, variables.map(choiceOf)]));
  let attempts = $state(0);
  const bound = createResource(
    (signal) => {
      void attempts;
      const [list, choices] = JSON.parse(selection) as [Variable[], [string, Choice][]];
      const bindings = new Map([[UI_VARIABLE, trusted("")]]);
      return bindAll(
        list,
        new Map(choices),
        { range: clock.range(view.time), now: clock.now(), bindings },
        signal,
      );
    },
    { live: false },
  );
  /** The same object while the values are the same, so that panels do not run their queries twice. */
  const boundText = $derived(bound.data && JSON.stringify([...bound.data]));
  const bindings = $derived<Bindings | undefined>(boundText ? new Map(JSON.parse(boundText)) : undefined);
  const failures = $derived([...(bound.data?.values() ?? [])].flatMap(({ failure }) => failure ?? []));
  $effect(() => {
    if (!failures.some(isRetryable)) return;
    const timer = setTimeout(() => (attempts += 1), RETRY_INTERVAL_MS);
    return () => clearTimeout(timer);
  });
  const annotations = $derived(annotationsOf(model));
  const found = new SvelteMap<number, Annotated | undefined>();
  const annotated = $derived([...found.values()].filter((one) => one !== undefined));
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
{#if bindings && (pickers.length || annotations.length)}
  <div class="variables">
    {#each pickers as variable, at (at)}
      <VariablePicker {variable} {bindings} choose={(values) => choose(variable.name, values)} />
    {/each}
    {#each annotations as annotation, at (at)}
      <Annotations
        {annotation}
        parameter="events-{at}"
        {bindings}
        {beat}
        onfound={(one) => found.set(at, one)}
      />
    {/each}
  </div>
{/if}
{#each failures as { message, advice }, at (at)}<p class="bad" role="alert">{message} {advice}</p>{/each}
{#each bindings ? cutRepeats(repeats, bindings) : [] as note (note)}<p class="warn">{note}</p>{/each}
<ResourceView of={bound}>
  {#if bindings}{@render content(bindings, beat, annotated)}{/if}
</ResourceView>

<style>
  p {
    margin-bottom: 12px;
    overflow-wrap: anywhere;
  }
  .variables {
    display: flex;
    flex-wrap: wrap;
    gap: 8px;
    margin-bottom: 12px;
  }
</style>
