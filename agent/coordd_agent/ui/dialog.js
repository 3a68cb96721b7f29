// Confirmation dialogs, and the messages about a write that is pending or has failed. Closing a dialog restores the previous focus.

import { TOKEN_CLEARED, UnknownOutcome } from "./api.js";
import { h } from "./dom.js";

export const PENDING = "Waiting for the cluster. The request can no longer be cancelled.";

export function failureText(error) {
  if (!(error instanceof UnknownOutcome)) return `Failed: ${error.message}`;
  const [cause] = error.message.split(/;|\.?\s*$/); // the agent's text may go on to say the same as ours
  return `The outcome is unknown: ${cause}. The change may have been applied, or may still be. Check before you try again.`;
}

/**
 * Show `text`, `details` and `fields`, and call `act` for `action`. If that fails, the dialog stays and says why. It also stays if
 * `act` returns false. Without an `action` it only informs.
 *
 * Escape and an abort of `signal` close it, unless the user would lose something: edited fields, the outcome of `act`, or what
 * `keepOpen` names.
 */
export function propose({ text, details = [], fields = [], action, danger = false, keepOpen = "", act, signal }) {
  const error = h("p", { class: "critical", role: "alert", hidden: true });
  const pending = h("p", { role: "status", tabindex: "-1", hidden: true }, PENDING);
  const go = h("button", { class: danger ? "danger" : "main" }, action);
  const cancel = h("button", { type: "button", autofocus: danger && !fields.length, onclick: () => dialog.close() }, action ? "Cancel" : "Close");
  const buttons = h("p", { class: "line" }, action ? go : null, cancel);
  const reveal = () => buttons.scrollIntoView({ block: "nearest" }); // in a long dialog, the message above them may be out of view
  const showError = (message) => {
    error.textContent = message;
    error.hidden = !pending.hidden;
    reveal();
  };
  const submit = async (event) => {
    event.preventDefault();
    const focused = document.activeElement;
    error.hidden = true;
    const unlock = lockControls(dialog, pending);
    reveal();
    const result = await (async () => act())().catch((failure) => failure);
    unlock();
    focused.focus({ preventScroll: true });
    if (result instanceof UnknownOutcome) cancel.textContent = "Close";
    if (result instanceof Error) showError(failureText(result));
    else if (result !== false) dialog.close();
  };
  const dialog = h("dialog", { onclose: () => remove(dialog) }, h("form", { onsubmit: submit }, h("p", {}, text), details, fields, error, pending, buttons));
  const values = () => JSON.stringify([...dialog.querySelectorAll("input, textarea")].map((input) => [input.value, input.checked]));
  const initial = values();
  const unsaved = () => (values() === initial ? "" : `You have unsaved changes. ${cancel.textContent} discards them.`);
  guard(dialog, () => (pending.hidden ? keepOpen || unsaved() : PENDING), showError, signal);
  document.body.append(dialog);
  dialog.showModal();
}

/** Disable a dialog's controls and show `status`, until the returned function is called. Input would be lost when the dialog closes. */
function lockControls(dialog, status) {
  const controls = dialog.querySelectorAll(":is(button, input, textarea):enabled");
  const set = (isLocked) => {
    for (const control of controls) control.disabled = isLocked;
    status.hidden = !isLocked;
  };
  set(true);
  status.focus({ preventScroll: true });
  return () => set(false);
}

function remove(dialog) {
  dialog.remove();
  if (document.activeElement === document.body) document.querySelector("main").focus({ preventScroll: true }); // its button is gone
}

/** While `warning()` returns a message, show it instead of closing the dialog by a key or by navigation. */
function guard(dialog, warning, show, signal) {
  const closed = new AbortController();
  const whileOpen = { signal: closed.signal };
  const refuse = (event) => {
    if (!warning()) return;
    event.preventDefault();
    show(warning());
  };
  dialog.addEventListener("close", () => closed.abort());
  dialog.addEventListener("cancel", refuse);
  addEventListener("keydown", (event) => event.key === "Escape" && refuse(event), whileOpen); // a second "cancel" can't be prevented
  addEventListener(TOKEN_CLEARED, () => dialog.close(), whileOpen);
  addEventListener("beforeunload", refuse, whileOpen);
  signal.addEventListener("abort", (event) => (warning() ? refuse(event) : dialog.close()), whileOpen);
}

/** A field with its label above it. */
export const labelled = (text, input) => h("label", { class: "labelled" }, text, input);

let isLoading = false;

/** Load what a dialog needs, and call `open` with it. A second click meanwhile opens no second dialog. */
export async function load(loading, open, report, signal) {
  if (isLoading) return;
  isLoading = true;
  try {
    const loaded = await loading();
    if (signal.aborted) return;
    report("dialog", null);
    open(loaded);
  } catch (error) {
    if (!signal.aborted) report("dialog", error);
  } finally {
    isLoading = false;
  }
}
