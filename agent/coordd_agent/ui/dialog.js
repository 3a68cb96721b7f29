// Confirmation dialogs. Closing one restores the previous focus.

import { h } from "./dom.js";

/**
 * Show `text` and `fields`, and call `act` for `action`. If that fails, the dialog stays and says why. It closes when
 * `signal` is aborted.
 */
export function propose({ text, fields = [], action, danger = false, act, signal }) {
  const error = h("p", { class: "critical", role: "alert", hidden: true });
  const go = h("button", { class: danger ? "danger" : "main" }, action);
  const submit = async (event) => {
    event.preventDefault();
    go.disabled = true;
    try {
      await act();
      dialog.close();
    } catch (failure) {
      error.textContent = `Failed: ${failure.message}`;
      error.hidden = false;
      buttons.scrollIntoView({ block: "nearest" }); // in a long dialog, the error above them may be out of view
    }
    go.disabled = false;
  };
  const buttons = h("p", { class: "line" }, go, h("button", { type: "button", autofocus: danger && !fields.length, onclick: () => dialog.close() }, "Cancel"));
  const dialog = h("dialog", { onclose: () => dialog.remove() }, h("form", { onsubmit: submit }, h("p", {}, text), fields, error, buttons));
  signal.addEventListener("abort", () => dialog.close());
  document.body.append(dialog);
  dialog.showModal();
}

/** A field with its label above it. */
export const labelled = (text, input) => h("label", { class: "labelled" }, text, input);
