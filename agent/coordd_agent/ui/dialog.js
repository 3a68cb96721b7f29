// Confirmation dialogs. Closing one restores the previous focus.

import { h } from "./dom.js";

/**
 * Show `text`, `details` and `fields`, and call `act` for `action`. If that fails, the dialog stays and says why. It also stays if
 * `act` returns false. Without an `action` it only informs.
 *
 * Escape and an abort of `signal` close it, unless the user would lose something: edited fields, or what `keepOpen` names.
 */
export function propose({ text, details = [], fields = [], action, danger = false, keepOpen = "", act, signal }) {
  const error = h("p", { class: "critical", role: "alert", hidden: true });
  const go = h("button", { class: danger ? "danger" : "main" }, action);
  const showError = (message) => {
    error.textContent = message;
    error.hidden = false;
    buttons.scrollIntoView({ block: "nearest" }); // in a long dialog, the error above them may be out of view
  };
  const submit = async (event) => {
    event.preventDefault();
    go.disabled = true;
    error.hidden = true;
    try {
      if ((await act()) !== false) dialog.close();
    } catch (failure) {
      showError(`Failed: ${failure.message}`);
    }
    go.disabled = false;
  };
  const buttons = h("p", { class: "line" }, action ? go : null, h("button", { type: "button", autofocus: danger && !fields.length, onclick: () => dialog.close() }, action ? "Cancel" : "Close"));
  const dialog = h("dialog", { onclose: () => dialog.remove() }, h("form", { onsubmit: submit }, h("p", {}, text), details, fields, error, buttons));
  const values = () => JSON.stringify([...dialog.querySelectorAll("input, textarea")].map((input) => [input.value, input.checked]));
  const initial = values();
  guard(dialog, () => keepOpen || (values() === initial ? "" : "You have unsaved changes. Cancel discards them."), showError, signal);
  document.body.append(dialog);
  dialog.showModal();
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
