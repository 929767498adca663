/** The editor's rows, and its lists of metrics and filters. */

import { getTemplateSrv } from "@grafana/runtime";
import { Box, Button, Combobox, IconButton, InlineLabel, Input, MultiCombobox, Stack } from "@grafana/ui";
import { type ComponentProps, type ReactNode, useId } from "react";

import { type Catalog, type Option, option, type Tag } from "./catalog";
import { type Filter, FUNCTIONS, type Metric, OPERATORS } from "./query";

export function Row({ label, children }: { label: string; children: ReactNode }) {
  return (
    <Stack gap={0} alignItems="flex-start">
      <InlineLabel width={12}>{label}</InlineLabel>
      <Stack direction="column" gap={0.5} grow={1} minWidth={0} alignItems="flex-start">
        {children}
      </Stack>
    </Stack>
  );
}

interface PickerProps<Value> {
  /** For screen readers. */
  label: string;
  options: Option[] | ((typed: string) => Promise<Option[]>);
  value: Value;
  width: number;
  createCustomValue?: boolean;
  onChange: (value: Value) => void;
}

export function Picker({ label, value, onChange, ...rest }: PickerProps<string>) {
  const id = useId();
  return (
    <div>
      <span id={id} hidden children={label} />
      <Combobox
        {...rest}
        aria-labelledby={id}
        placeholder={label}
        value={value || null}
        onChange={({ value }) => onChange(value)}
      />
    </div>
  );
}

export function MultiPicker({ label, width, onChange, ...rest }: PickerProps<string[]>) {
  const id = useId();
  // With a width of its own, the combobox hides all values but the first.
  return (
    <Box width={width} maxWidth="100%">
      <span id={id} hidden children={label} />
      <MultiCombobox
        {...rest}
        createCustomValue
        aria-labelledby={id}
        placeholder={label}
        onChange={(options) => onChange(options.map(({ value }) => value))}
      />
    </Box>
  );
}

/** An input that reports its value on Enter or when it loses the focus, so that typing runs no queries. */
export function LazyInput(
  props: ComponentProps<typeof Input> & { text: string; onCommit: (text: string) => void },
) {
  const { text, onCommit, ...rest } = props;
  const commit = ({ value }: HTMLInputElement) => value !== text && onCommit(value);
  return (
    <Input
      {...rest}
      key={text}
      defaultValue={text}
      onBlur={(event) => commit(event.currentTarget)}
      onKeyDown={(event) => event.key === "Enter" && commit(event.currentTarget)}
    />
  );
}

interface ListProps<Item> {
  items: Item[];
  catalog: Catalog;
  onChange: (items: Item[]) => void;
}

function List<Item>(
  props: ListProps<Item> & {
    noun: string;
    blank: Item;
    render: (item: Item, change: (fields: Partial<Item>) => void) => ReactNode;
  },
) {
  const { items, onChange, noun, blank, render } = props;
  return (
    <>
      {items.map((item, at) => (
        <Stack key={at} gap={0.5} alignItems="center" wrap>
          {render(item, (fields) => onChange(items.with(at, { ...item, ...fields })))}
          <IconButton
            name="times"
            tooltip={`Remove ${noun}`}
            onClick={() => onChange(items.toSpliced(at, 1))}
          />
        </Stack>
      ))}
      <Button variant="secondary" icon="plus" onClick={() => onChange([...items, blank])}>
        Add {noun}
      </Button>
    </>
  );
}

export function Metrics(props: ListProps<Metric>) {
  const { metrics } = props.catalog;
  const functions = Object.entries(FUNCTIONS).map(([name, { description }]) => option(name, description));
  const render = (metric: Metric, change: (fields: Partial<Metric>) => void) => (
    <>
      <Picker
        label="Function"
        width={13}
        options={functions}
        value={metric.function}
        onChange={(name) => change({ function: name })}
      />
      <Picker
        label="Metric"
        width={28}
        options={metrics}
        value={metric.name}
        onChange={(name) => change({ name })}
      />
    </>
  );
  const blank = { function: "Avg", name: metrics[0]?.value ?? "log_count" };
  return <List {...props} noun="metric" blank={blank} render={render} />;
}

export function Filters(
  props: ListProps<Filter> & { complete: (tag: Tag, typed: string) => Promise<string[]> },
) {
  const { catalog, complete } = props;
  const tags: Tag[] = [...catalog.tags, ...catalog.metrics.map((metric) => ({ ...metric, type: "metric" }))];
  const find = (name: string) => tags.find(({ value }) => value === name);
  const suggest = async (tag: Tag | undefined, typed: string) => {
    const variables = getTemplateSrv()
      .getVariables()
      .map(({ name }) => `$${name}`);
    const values = tag && tag.type !== "metric" && !typed.startsWith("$") ? await complete(tag, typed) : [];
    return [...variables.filter((name) => name.startsWith(typed)), ...values].map((value) => option(value));
  };
  const render = ({ tag, operator, values }: Filter, change: (fields: Partial<Filter>) => void) => (
    <>
      <Picker
        label="Tag"
        width={22}
        createCustomValue
        options={tags}
        value={tag}
        onChange={(tag) => change({ tag, values: [] })}
      />
      <Picker
        label="Operator"
        width={13}
        options={OPERATORS.map((name) => option(name))}
        value={operator}
        onChange={(name) => change({ operator: name as Filter["operator"] })}
      />
      {operator === "=" || operator === "!=" ? (
        <MultiPicker
          key={tag}
          label="Values"
          width={30}
          options={(typed) => suggest(find(tag), typed)}
          value={values}
          onChange={(values) => change({ values })}
        />
      ) : (
        !["exists", "missing"].includes(operator) && (
          <LazyInput
            aria-label="Value"
            width={30}
            text={values[0] ?? ""}
            onCommit={(value) => change({ values: value ? [value] : [] })}
          />
        )
      )}
    </>
  );
  return (
    <List<Filter> {...props} noun="filter" blank={{ tag: "", operator: "=", values: [] }} render={render} />
  );
}
