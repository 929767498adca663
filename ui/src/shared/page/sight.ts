/** Tells whether an element is on the screen, so that what nobody sees need not be queried. */

import type { Attachment } from "svelte/attachments";

/** Reports each change. An element counts as in sight from `margin` pixels outside the screen. */
export const watchSight =
  (report: (isInSight: boolean) => void, margin = 0): Attachment =>
  (element) => {
    const observer = new IntersectionObserver((all) => report(all.at(-1)!.isIntersecting), {
      rootMargin: `${margin}px`,
    });
    observer.observe(element);
    return () => observer.disconnect();
  };
