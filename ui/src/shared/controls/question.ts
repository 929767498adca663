/** The question that precedes whatever replaces, discards or removes something. */

import { mount, unmount } from "svelte";

import Dialog from "./Dialog.svelte";

/**
 * Resolves to whether the user chose `action`. Read what the action applies to before asking:
 *
 *     if (await ask(`Delete the view “${name}” for everyone?`, "Delete")) ...
 */
export function ask(question: string, action: string): Promise<boolean> {
  const { promise, resolve } = Promise.withResolvers<boolean>();
  let isConfirmed = false;
  const submit = () => void (isConfirmed = true);
  const close = () => void unmount(dialog).then(() => resolve(isConfirmed));
  const dialog = mount(Dialog, {
    target: document.body,
    props: { title: question, name: action, submit, close },
  });
  return promise;
}
