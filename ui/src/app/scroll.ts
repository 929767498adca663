/** Scroll restoration for Back and Forward navigation. */

/** Long enough for the page's data to load. */
const TIMEOUT_MS = 10_000;

let latest = new AbortController();

/** Restores the scroll position as soon as the page has grown tall enough. */
export function restoreScroll(top: number) {
  latest.abort();
  const move = () => scrollTo(0, top);
  move();
  if (!top) return;
  const stop = (latest = new AbortController());
  const observer = new ResizeObserver(move);
  stop.signal.addEventListener("abort", () => observer.disconnect());
  // Stop as soon as the user interacts.
  for (const event of ["wheel", "pointerdown", "keydown"]) {
    addEventListener(event, () => stop.abort(), { signal: stop.signal });
  }
  setTimeout(() => stop.abort(), TIMEOUT_MS);
  observer.observe(document.body);
}
