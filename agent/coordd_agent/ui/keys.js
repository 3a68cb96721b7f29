// The key browser and editor. An edit is shown as a diff first, and then saved with
// check-and-set.

import { Settings, topRow } from "./address.js";
import { request, isDenied } from "./api.js";
import { follow, get } from "./reads.js";
import { propose } from "./dialog.js";
import { clock, command, h, link, quoted } from "./dom.js";
import { difference, differenceView } from "./difference.js";
import { ExpiryChoice, expiryOf } from "./expiry.js";
import { Rows } from "./list.js";
import { bytesOf, dump, endOf, keyPath, text, withEnds } from "./values.js";
import { deletedKeys, versions } from "./versions.js";

const FIRST_KEYS = 100;
const [MIN_ROWS, MAX_ROWS] = [6, 16]; // a short value leaves room for its versions
const TYPING_MS = 200;
const RENEWALS_MS = 5000; // a renewal wakes no watcher, so the date is polled
const CHANGED = "This key changed while you were editing. Compare before you save.";

/** Unsaved edits by key, each with the value that it began with, so that they survive a switch to another view. */
const drafts = new Map();
addEventListener("beforeunload", (event) => drafts.size && event.preventDefault());

const encode = (key) => key.split("/").map(encodeURIComponent).join("/");

export function keys(main, parts, report, signal) {
  const path = parts.join("/");
  main.append(h("h1", {}, crumbs(path)));
  if (path && !path.endsWith("/")) edit(main, path, report, signal);
  else browse(main, path, report, signal);
}

function crumbs(path) {
  const parts = path.split("/").filter((part, place, all) => part || place < all.length - 1);
  const steps = parts.map((part, place) => {
    const isDirectory = place < parts.length - 1;
    return [" / ", isDirectory ? link(part, "keys", ...parts.slice(0, place + 1), "") : part];
  });
  return [path ? link("Keys", "keys") : "Keys", ...steps];
}

/** A directory. It may hold very many keys, so the servers filter by the typed prefix and return the first matches. */
function browse(main, path, report, signal) {
  const rows = new Rows({
    columns: ["Key"],
    id: (name) => name,
    row: (name) => [link(name.slice(path.length), "keys", ...name.split("/"))],
  });
  const settings = new Settings();
  let limit = Number(settings.get("rows")) || FIRST_KEYS;
  let returnTo = topRow();
  let following = new AbortController();
  let typing;
  const begin = h("input", {
    type: "search",
    placeholder: "Begins with…  ( / )",
    value: settings.get("begin"),
    "aria-label": "Keys that begin with",
    oninput: () => (clearTimeout(typing), (typing = setTimeout(look, TYPING_MS))),
  });
  const name = h("input", { "aria-label": "Name of a new key", placeholder: "name of a new key", required: true });
  const open = (event) => {
    event.preventDefault();
    location.hash = `#/keys/${encode(path + name.value)}`;
  };
  const remove = h("button", { type: "button", class: "danger", hidden: true, onclick: () => removeAll(path, done, look, signal) }, "Delete directory…");
  const done = h("p", { role: "status" });
  const note = h("p", { class: "empty loading" }, "Loading…");
  const more = h("button", { type: "button", hidden: true, onclick: () => (settings.set("rows", (limit *= 4)), look()) }, "Show more");
  const deleted = h("div");
  const toggle = h("button", { type: "button", onclick: () => (settings.set("deleted", settings.get("deleted") ? "" : "1"), look()) });
  main.append(
    h("div", { class: "line" }, begin, h("form", { class: "line", onsubmit: open }, name, h("button", {}, "Create…")), toggle, remove),
    done,
    deleted,
    rows.element,
    note,
    more,
  );
  if (path) isDenied("key", "write-prefix", path).then((denied) => denied && remove.remove());
  signal.addEventListener("abort", () => (clearTimeout(typing), following.abort()));
  look();

  function look() {
    settings.set("begin", begin.value);
    following.abort();
    following = new AbortController();
    const wanted = `/v1/coordd/keys?prefix=${encodeURIComponent(path + begin.value)}&limit=${limit}`;
    const onError = (_, error) => report(path, error); // one error slot, whatever the prefix
    follow(wanted, take, onError, following.signal);
    toggle.textContent = `${settings.get("deleted") ? "Hide" : "Show"} deleted keys`;
    deleted.replaceChildren(...(settings.get("deleted") ? [deletedKeys(path, path + begin.value, following.signal), h("h2", {}, "Existing keys")] : []));
  }

  function take(found) {
    rows.show(found.Keys);
    rows.scrollTo(returnTo);
    returnTo = "";
    note.classList.remove("loading");
    note.hidden = found.Keys.length > 0;
    note.textContent = begin.value ? "No key has this prefix." : "There are no keys, or none that this token may see. Name one above to create it.";
    more.hidden = !found.More;
    remove.hidden = !path || !found.Keys.length;
  }
}

/** Delete the directory's current keys. Keys written while the dialog is open are kept. */
async function removeAll(path, done, refresh, signal) {
  const count = async () => {
    const answer = await request(`/v1/coordd/keys/count?prefix=${encodeURIComponent(path)}`);
    const { Count, More } = await answer.json();
    return { until: answer.headers.get("X-Consul-Index"), number: Count, words: `${More ? "more than " : ""}${Count.toLocaleString()} ${Count === 1 ? "key" : "keys"}` };
  };
  done.textContent = "";
  try {
    const { until, words } = await count();
    const act = async () => {
      await request(`/v1/kv/?key=${encodeURIComponent(path)}&recurse&until=${until}`, { method: "DELETE" });
      if (!signal.aborted) refresh();
      const left = await count();
      done.textContent = left.number ? `Deleted. Kept ${left.words} written in the meantime.` : "Deleted.";
    };
    propose({ text: `This deletes ${words} in ${path}. Only keys with versions can be restored.`, action: `Delete ${words}`, danger: true, act, signal });
  } catch (error) {
    done.textContent = `The keys can't be counted: ${error.message}`;
  }
}

/** Why a string is not a JSON object or array, or "". Other values may be valid JSON by chance. */
function jsonError(value) {
  if (!/^\s*[{[]/.test(value)) return "expected an object or array";
  try {
    JSON.parse(value);
    return "";
  } catch (error) {
    return error.message;
  }
}

function edit(main, key, report, signal) {
  const path = keyPath(key);
  let stored = null; // as the cluster has it now
  let known = ""; // what the editor began with
  const area = h("textarea", { rows: MIN_ROWS, spellcheck: "false", "aria-label": "Value", disabled: true, oninput: keep });
  const binary = h("pre", { class: "panel", role: "region", tabindex: "0", "aria-label": "Value in bytes", hidden: true });
  const facts = h("p", { class: "facts loading" }, "Loading…");
  const note = h("p", { role: "status" });
  const save = h("button", { type: "button", class: "main", disabled: true, onclick: compare }, "Compare and save…");
  const remove = h("button", { type: "button", class: "danger", disabled: true, onclick: () => confirmChange(`Delete ${key}`, "DELETE", "") }, "Delete…");
  const changes = h("section");
  const actions = h("p", { class: "line" }, save, remove);
  const history = versions(key, report, signal);
  const choice = new ExpiryChoice(() => changes.replaceChildren());
  const expires = h("p", { class: "facts", hidden: true });
  main.append(facts, expires, area, binary, choice.element, actions, note, changes, history);

  follow(path, take, report, signal);
  const renewals = setInterval(() => expires.hidden || document.hidden || showExpiry(), RENEWALS_MS);
  signal.addEventListener("abort", () => clearInterval(renewals));
  isDenied("key", "write", key).then((denied) => denied && makeReadOnly());

  function makeReadOnly() {
    area.readOnly = true;
    choice.element.remove();
    actions.replaceChildren("This token may not change this key.");
    history.classList.add("read-only");
  }

  async function showExpiry() {
    const entry = stored;
    try {
      const expiry = entry && (await expiryOf(key, "&stale"));
      if (entry !== stored) return;
      expires.hidden = !expiry;
      expires.replaceChildren(...(expiry ? ["Expires at ", clock(expiry.date)] : []));
      choice.offer(Boolean(expiry), Boolean(entry));
    } catch (error) {
      expires.hidden = false;
      expires.textContent = `The expiry can't be read: ${error.message}`;
    }
  }

  function keep() {
    area.rows = Math.min(MAX_ROWS, Math.max(area.rows, area.value.split("\n", MAX_ROWS).length + 1, Math.ceil(area.value.length / 80)));
    if (area.value === known) drafts.delete(key);
    else drafts.set(key, { draft: area.value, base: drafts.get(key)?.base ?? known });
  }

  function take(found) {
    const first = area.disabled;
    stored = found?.[0] ?? null;
    const value = stored ? text(stored) : "";
    area.disabled = save.disabled = value === null;
    remove.disabled = !stored;
    facts.classList.remove("loading");
    facts.textContent = stored ? about(stored) : "There is no such key, or this token may not see it.";
    showExpiry();
    area.hidden = save.hidden = choice.element.hidden = value === null;
    binary.hidden = value !== null;
    if (value === null) {
      const bytes = bytesOf(stored);
      facts.append(`. ${bytes.length.toLocaleString()} bytes that an editor would change: use `, command(`coordctl kv get ${quoted(key)}`));
      binary.textContent = dump(bytes);
      return;
    }
    const shown = withEnds(value, "\n");
    if (first && drafts.has(key)) {
      const { draft, base } = drafts.get(key);
      area.value = draft;
      note.textContent = `Restored your unsaved draft. ${shown === base ? "" : CHANGED}`;
    } else if (area.value === known) area.value = shown;
    else if (shown !== known) note.textContent = CHANGED;
    known = shown;
    keep();
  }

  function compare() {
    const now = stored ? withEnds(text(stored), "\n") : "";
    if (stored && area.value === now && !choice.isChanged) return (note.textContent = "Nothing has changed.");
    const end = stored ? endOf(text(stored)) : "\n";
    confirmChange("Save it", "PUT", withEnds(area.value, end), difference(now, area.value), jsonError(now) ? "" : jsonError(area.value));
  }

  /** Preview the change, and apply it only if the key is unchanged since the preview (check-and-set). */
  function confirmChange(words, method, body, lines = [], problem = "") {
    const index = stored?.ModifyIndex ?? 0;
    const opener = method === "PUT" ? save : remove;
    const close = () => (changes.replaceChildren(), opener.focus());
    const previewed = area.value;
    const act = async () => {
      close();
      if (method === "PUT" && area.value !== previewed) {
        compare();
        note.textContent = "Not saved: you edited the value after comparing. Check the new changes.";
        return;
      }
      try {
        const flags = method === "PUT" && stored?.Flags ? `&flags=${stored.Flags}` : "";
        const target = method === "PUT" ? await choice.path(key, index > 0) : path;
        const answer = await request(`${target}&cas=${index}${flags}`, { method, body: method === "PUT" ? body : undefined });
        const done = (await answer.text()).trim() === "true";
        if (done) {
          known = area.value = withEnds(body, "\n");
          drafts.delete(key);
          choice.reset();
          showExpiry();
        } else take(await get(path));
        note.textContent = done ? (method === "PUT" ? "Saved." : "Deleted.") : "Failed: the key was modified concurrently. Compare again.";
      } catch (error) {
        note.textContent = `Failed: ${error.message}`;
      }
    };
    note.textContent = "";
    changes.replaceChildren(
      problem && h("p", { class: "warning", role: "alert" }, `This was valid JSON, and is not any more: ${problem}`),
      method === "PUT" ? choice.preview() : "",
      lines.length ? differenceView(lines, "Changes") : "",
      h(
        "p",
        { class: "line" },
        h("button", { type: "button", class: method === "PUT" ? "main" : "danger", onclick: act }, words),
        h("button", { type: "button", onclick: close }, "Cancel"),
      ),
    );
    changes.querySelector("button").focus();
  }
}

const about = (entry) =>
  [`Changed at index ${entry.ModifyIndex}`, entry.Flags ? `flags ${entry.Flags}` : "", entry.Session ? `held by session ${entry.Session}` : ""]
    .filter(Boolean)
    .join(", ");
