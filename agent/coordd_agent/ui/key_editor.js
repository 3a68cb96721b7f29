// The editor of one key. An edit is shown as a diff first, and then saved with compare-and-swap.
//
// A draft remembers its base, the value from which the user began. If the stored value is no longer the base, saving would undo someone
// else's change, so the preview shows that change and asks for an overwrite instead.

import { TOKEN_CLEARED, isDenied, write } from "./api.js";
import { follow, get } from "./reads.js";
import { PENDING, failureText, propose } from "./dialog.js";
import { difference, differenceView } from "./difference.js";
import { clock, command, h, quoted } from "./dom.js";
import { ExpiryChoice, expiryError, expiryOf, expiryPreview, savePath } from "./expiry.js";
import { bytesOf, dump, endOf, keyPath, text, withEnds } from "./values.js";
import { versions } from "./versions.js";

const [MIN_ROWS, MAX_ROWS] = [6, 16]; // a short value leaves room for its versions
const RENEWALS_MS = 5000; // a renewal wakes no watcher, so the date is polled
const CHANGED = "This key changed while you were editing.";
const GONE = "This key was deleted or has expired while you were editing.";

/** Unsaved edits by key, so that they survive a switch to another view. */
const drafts = new Map();
addEventListener("beforeunload", (event) => drafts.size && event.preventDefault());
addEventListener(TOKEN_CLEARED, () => drafts.clear());

const button = (label, onclick, kind) => h("button", { type: "button", class: kind, onclick }, label);
const warning = (message) => h("p", { class: "warning", role: "alert" }, message);

export class KeyEditor {
  /** The entry as the cluster has it, null if there is none, or undefined before the first response. */
  #stored;
  /** Values have the line endings of a textarea, and are null for a missing key. */
  #base = null;
  /** The value of the last write, until it is seen or refused. It is no concurrent change. */
  #sent;
  /** The value for which the note says "Saved." or "Deleted." */
  #confirmed;
  #isPending = false;
  #area = h("textarea", { rows: MIN_ROWS, spellcheck: "false", "aria-label": "Value", disabled: true, oninput: () => this.#edited() });
  #binary = h("pre", { class: "panel", role: "region", tabindex: "0", "aria-label": "Value in bytes", hidden: true });
  #facts = h("p", { class: "facts loading" }, "Loading…");
  #expires = h("p", { class: "facts", hidden: true });
  #choice = new ExpiryChoice(() => (this.#preview.replaceChildren(), this.#edited()));
  #save = button("Compare and save…", () => this.#compare(), "main");
  #discard = button("Discard the draft", () => this.#discardDraft());
  #remove = button("Delete…", () => this.#proposeDeletion(), "danger");
  #conflict = h("p", { class: "warning", role: "status", hidden: true });
  #note = h("p", { role: "status", tabindex: "-1" });
  #preview = h("section");

  constructor(key, report, signal) {
    this.key = key;
    this.report = report;
    this.signal = signal;
  }

  open(main) {
    const { key, report, signal } = this;
    const actions = h("p", { class: "line" }, this.#save, this.#remove, this.#discard);
    const history = versions(key, report, signal);
    main.append(this.#facts, this.#expires, this.#area, this.#binary, this.#choice.element, actions, this.#conflict, this.#note, this.#preview, history);
    this.#showButtons();
    follow(keyPath(key), (entries) => this.#take(entries), report, signal);
    const renewals = setInterval(() => this.#expires.hidden || document.hidden || this.#showExpiry(), RENEWALS_MS);
    signal.addEventListener("abort", () => clearInterval(renewals));
    isDenied("key", "write", key).then((denied) => {
      if (!denied) return;
      this.#area.readOnly = true;
      this.#choice.element.remove();
      actions.replaceChildren("This token may not change this key.", this.#discard);
      history.classList.add("read-only");
    });
  }

  get #isBinary() {
    return Boolean(this.#stored) && text(this.#stored) === null;
  }

  get #current() {
    return this.#stored && !this.#isBinary ? withEnds(text(this.#stored), "\n") : null;
  }

  get #isEdited() {
    return this.#area.value !== (this.#base ?? "") || this.#choice.isChanged;
  }

  #showButtons() {
    this.#save.disabled = this.#isPending || this.#area.disabled;
    this.#remove.disabled = this.#isPending || !this.#stored;
    this.#discard.hidden = this.#isPending || !this.#isEdited;
    this.#choice.element.inert = this.#isPending || this.#area.disabled;
  }

  #say(message, confirmed) {
    this.#note.textContent = message;
    this.#confirmed = confirmed;
  }

  #edited() {
    if (this.#confirmed !== undefined) this.#say("");
    this.#keepDraft();
  }

  #keepDraft() {
    if (this.signal.aborted) return; // the draft now belongs to a later editor, or has ended with a logout
    const { value, rows } = this.#area;
    this.#area.rows = Math.min(MAX_ROWS, Math.max(rows, value.split("\n", MAX_ROWS).length + 1, Math.ceil(value.length / 80)));
    if (this.#isEdited) drafts.set(this.key, { value, base: this.#base, expiry: this.#choice.state });
    else drafts.delete(this.key);
    this.#showButtons();
  }

  #restoreDraft() {
    const draft = drafts.get(this.key);
    if (!draft) return;
    [this.#area.value, this.#base, this.#choice.state] = [draft.value, draft.base, draft.expiry];
    this.#say("Restored your unsaved draft.");
  }

  #discardDraft() {
    this.#area.value = this.#base ?? "";
    this.#choice.reset();
    this.#preview.replaceChildren();
    this.#say("");
    this.#reconcile();
    this.#showExpiry();
    this.#area.focus();
  }

  #take(entries) {
    if (this.#stored === undefined) this.#restoreDraft();
    this.#stored = entries?.[0] ?? null;
    this.#facts.classList.remove("loading");
    this.#facts.textContent = this.#stored ? about(this.#stored) : "There is no such key, or this token may not see it.";
    this.#area.disabled = this.#area.hidden = this.#save.hidden = this.#choice.element.hidden = this.#isBinary;
    this.#binary.hidden = !this.#isBinary;
    if (this.#isBinary) {
      const bytes = bytesOf(this.#stored);
      this.#facts.append(`. ${bytes.length.toLocaleString()} bytes that an editor would change: use `, command(`coordctl kv get ${quoted(this.key)}`));
      this.#binary.textContent = dump(bytes);
    }
    if (this.#confirmed !== undefined && (this.#isBinary || this.#confirmed !== this.#current)) this.#say("");
    this.#reconcile();
    this.#showExpiry();
  }

  /** Continue from the stored value, unless that would lose an edit or hide a concurrent change. */
  #reconcile() {
    const current = this.#current;
    if (!this.#isEdited) this.#area.value = current ?? "";
    if (current === this.#sent || this.#area.value === (current ?? "")) this.#base = current;
    if (current === this.#sent) this.#sent = undefined;
    this.#conflict.hidden = this.#base === current;
    this.#conflict.textContent = this.#stored ? CHANGED : GONE;
    this.#keepDraft();
  }

  async #showExpiry() {
    const entry = this.#stored;
    try {
      const expiry = entry && (await expiryOf(this.key, "&stale"));
      if (entry !== this.#stored) return;
      this.#expires.hidden = !expiry;
      this.#expires.replaceChildren(...(expiry ? ["Expires at ", clock(expiry.date)] : []));
      if (expiry === undefined) return; // the key has just expired, which the watch will report
      this.#choice.offer(Boolean(expiry), Boolean(entry));
      this.#keepDraft();
    } catch (error) {
      this.#expires.hidden = false;
      this.#expires.textContent = `The expiry can't be read: ${error.message}`;
    }
  }

  /** Preview the draft. Its button saves exactly what is shown, and only if the key has not changed since. */
  #compare() {
    const [stored, current, value, expiry] = [this.#stored, this.#current ?? "", this.#area.value, this.#choice.state];
    this.#preview.replaceChildren();
    this.#say(expiryError(expiry) || (stored && value === current && !this.#choice.isChanged ? "Nothing has changed." : ""));
    if (this.#note.textContent) return;
    const isConflict = !this.#conflict.hidden;
    const act = () => {
      if (this.#area.value === value) return this.#put(stored, value, expiry);
      this.#compare();
      this.#say("Not saved: you edited the value after comparing. Check the new changes.");
    };
    const go = isConflict ? button(stored ? "Overwrite their change" : "Create it again", act, "danger") : button("Save it", act, "main");
    const cancel = button("Cancel", () => (this.#preview.replaceChildren(), this.#save.focus()));
    const problem = jsonError(current) ? "" : jsonError(value);
    const lines = difference(current, value);
    const theirs = () => [h("p", {}, "Their change:"), differenceView(difference(this.#base ?? "", current), "Their change"), h("p", {}, "Your draft would replace it:")];
    this.#preview.replaceChildren(
      ...(isConflict && stored ? theirs() : []),
      lines.length ? differenceView(lines, "Changes") : "",
      problem && warning(`This was valid JSON, and is not any more: ${problem}`),
      expiryPreview(expiry),
      h("p", { class: "line" }, go, cancel),
    );
    (isConflict ? cancel : go).focus();
  }

  /** Replace `entry` with `value`. The user may keep typing meanwhile. */
  async #put(entry, value, expiry) {
    this.#preview.replaceChildren();
    this.#setPending(true);
    try {
      const path = await savePath(this.key, Boolean(entry), expiry);
      const body = withEnds(value, entry ? endOf(text(entry)) : "\n");
      this.#sent = value;
      const isSaved = await write("PUT", `${path}&cas=${entry?.ModifyIndex ?? 0}&flags=${entry?.Flags ?? 0}`, body);
      await get(keyPath(this.key)).then((entries) => this.#take(entries), () => {}); // the next save needs the new index
      if (isSaved) this.#saved(entry, value);
      else this.#refused(value);
    } catch (error) {
      this.#say(failureText(error));
    }
    this.#setPending(false);
  }

  #setPending(isPending) {
    this.#isPending = isPending;
    this.#showButtons();
    if (isPending) {
      this.#say(PENDING);
      this.#note.focus();
    } else if (document.activeElement === this.#note) this.#save.focus();
  }

  #saved(replaced, value) {
    if (drafts.get(this.key)?.value === value) drafts.delete(this.key); // also if the user has left the view
    this.#base = value;
    this.#choice.reset();
    this.#conflict.hidden = true;
    if (this.#stored?.ModifyIndex !== replaced?.ModifyIndex) this.#reconcile();
    this.#keepDraft();
    if (this.#stored) this.#showExpiry();
    this.#say(this.#isEdited ? "Saved what you compared. Your later edits are not saved yet." : "Saved.", value);
  }

  /** After a lost response, a browser may repeat the request by itself, and that request fails because of the first. */
  #refused(value) {
    this.#sent = undefined;
    if (this.#current === value) this.#say("The key was written in the meantime, and has this value now. Check its expiry.", value);
    else this.#say("Not saved: the key was modified concurrently. Compare again.");
  }

  #proposeDeletion() {
    const { key, signal } = this;
    const index = this.#stored.ModifyIndex;
    const act = async () => {
      if (!(await write("DELETE", `${keyPath(key)}&cas=${index}`))) throw new Error("the key was modified concurrently. Cancel, and look at it again.");
      [this.#area.value, this.#base] = ["", null];
      this.#choice.reset();
      this.#preview.replaceChildren();
      if (this.#stored?.ModifyIndex === index) this.#take(null);
      else this.#reconcile();
      this.#say("Deleted.", null);
    };
    propose({ text: `This deletes the key ${key}. It can be restored only if it has versions.`, action: "Delete the key", danger: true, act, signal });
  }
}

/** Return why a string is not a JSON object or array, or "". Other values may be valid JSON by chance. */
function jsonError(value) {
  if (!/^\s*[{[]/.test(value)) return "expected an object or array";
  try {
    JSON.parse(value);
    return "";
  } catch (error) {
    return error.message;
  }
}

const about = (entry) =>
  [`Changed at index ${entry.ModifyIndex}`, entry.Flags ? `flags ${entry.Flags}` : "", entry.Session ? `held by session ${entry.Session}` : ""]
    .filter(Boolean)
    .join(", ");
