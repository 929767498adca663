<!-- A stack trace, with the frames of libraries and runtimes dimmed. -->
<script lang="ts">
  let { stack }: { stack: string } = $props();

  const LIBRARY = /-packages\/|\/lib\/python|node_modules|node:|\/pkg\/mod\/|\bat (java|jdk|sun|System)\./;

  const lines = $derived.by(() => {
    let isLibrary = false;
    return stack
      .trimEnd()
      .split("\n")
      .map((line) => {
        // Python follows a frame with its source code.
        const isSource = /^ {4}(?!\s*at )/.test(line);
        isLibrary = LIBRARY.test(line) || (isLibrary && isSource);
        return { line, isLibrary };
      });
  });
</script>

<pre>{#each lines as { line, isLibrary }, at (at)}<span class={{ quiet: isLibrary }}>{`${line}\n`}</span
    >{/each}</pre>

<style>
  pre {
    margin: 6px 0;
    padding: 10px 12px;
    border-radius: 6px;
    background: var(--raised);
    overflow-wrap: anywhere;
    white-space: pre-wrap;
  }
</style>
