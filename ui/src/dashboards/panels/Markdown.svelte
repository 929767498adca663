<!-- Markdown as elements, never as HTML, so that a dashboard can run no script and load nothing. -->
<script lang="ts">
  import { Lexer, type MarkedToken, type Token } from "marked";

  import { linkOf } from "../data/links";
  import Anchor from "./Anchor.svelte";

  let { text }: { text: string } = $props();

  const TAGS = new Map(
    Object.entries({
      paragraph: "p",
      strong: "strong",
      em: "em",
      del: "del",
      blockquote: "blockquote",
      heading: "h3",
    }),
  );
  const withoutTags = (html: string) => html.replace(/<(script|style)\b.*?<\/\1>|<[^<>]*>/gis, " ");
</script>

{#snippet all(tokens: Token[] = [])}
  {#each tokens as MarkedToken[] as token, at (at)}
    {#if TAGS.has(token.type) && "tokens" in token}
      <svelte:element this={TAGS.get(token.type)}>{@render all(token.tokens)}</svelte:element>
    {:else if token.type === "list"}
      <svelte:element this={token.ordered ? "ol" : "ul"}>
        {#each token.items as item, at (at)}<li>{@render all(item.tokens)}</li>{/each}
      </svelte:element>
    {:else if token.type === "link"}
      <Anchor link={linkOf(token.href, new Map())}>{@render all(token.tokens)}</Anchor>
    {:else if token.type === "codespan"}
      <code>{token.text}</code>
    {:else if token.type === "code" || token.type === "table"}
      <pre>{token.type === "code" ? token.text : token.raw}</pre>
    {:else if token.type === "br"}
      <br />
    {:else if token.type === "html"}
      {withoutTags(token.text)}
    {:else if token.type === "text" && token.tokens}
      {@render all(token.tokens)}
    {:else if "text" in token}
      {token.text}
    {/if}
  {/each}
{/snippet}

<div>{@render all(Lexer.lex(text))}</div>

<style>
  div {
    display: flow-root;
    padding: 2px 14px 10px;
    overflow-wrap: anywhere;
  }
  div :global(:is(p, h3, ul, ol, pre, blockquote)) {
    margin: 6px 0;
  }
  div :global(h3) {
    font-size: 14px;
  }
  div :global(a) {
    text-decoration: underline;
  }
  pre {
    white-space: pre-wrap;
  }
</style>
