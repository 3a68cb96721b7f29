// The key browser and editor. An edit is shown as a diff first, and then saved with
// check-and-set.

import { Settings, topRow } from "./address.js";
import { request, follow, get } from "./api.js";
import { propose } from "./dialog.js";
import { command, h, link } from "./dom.js";
import { difference } from "./difference.js";
import { Rows } from "./list.js";

const FIRST_KEYS = 100;
const TYPING_MS = 200;
const MAX_DUMP_BYTES = 1024;
/** Control characters, but for tabs and ends of lines: an editor does not show them. */
const UNSEEN = /[\0-\x08\x0b\x0c\x0e-\x1f\x7f]/;

/** Unsaved edits by key, so that they survive a switch to another view. */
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
  const remove = h("button", { type: "button", class: "danger", hidden: true, onclick: () => removeAll(path, done, signal) }, "Delete directory…");
  const done = h("p", { role: "status" });
  const note = h("p", { class: "empty loading" }, "Loading…");
  const more = h("button", { type: "button", hidden: true, onclick: () => (settings.set("rows", (limit *= 4)), look()) }, "Show more");
  main.append(
    h("div", { class: "line" }, begin, h("form", { class: "line", onsubmit: open }, name, h("button", {}, "Create…")), remove),
    done,
    rows.element,
    note,
    more,
  );
  signal.addEventListener("abort", () => (clearTimeout(typing), following.abort()));
  look();

  function look() {
    settings.set("begin", begin.value);
    following.abort();
    following = new AbortController();
    const wanted = `/v1/coordd/keys?prefix=${encodeURIComponent(path + begin.value)}&limit=${limit}`;
    const onError = (_, error) => report(path, error); // one error slot, whatever the prefix
    follow(wanted, take, onError, following.signal);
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
async function removeAll(path, done, signal) {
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
      const left = await count();
      done.textContent = left.number ? `Deleted. Kept ${left.words} written in the meantime.` : "Deleted.";
    };
    propose({ text: `This deletes ${words} in ${path}, permanently.`, action: `Delete ${words}`, danger: true, act, signal });
  } catch (error) {
    done.textContent = `The keys can't be counted: ${error.message}`;
  }
}

/** Quote a command's last operand for a shell, as `coordd.processes.advice` does. */
function quoted(text) {
  const octal = (letter) => Array.from(new TextEncoder().encode(letter), (byte) => `\\${byte.toString(8).padStart(3, "0")}`).join("");
  const separator = text.startsWith("-") ? "-- " : "";
  if (/^[\w./-]+$/.test(text)) return separator + text;
  // A page shows several spaces as one.
  if (/\p{C}|[^\S ]| {2}/u.test(text)) return `${separator}$'${text.replace(/[\p{C}\s'\\]/gu, octal)}'`;
  return `${separator}'${text.replaceAll("'", "'\\''")}'`;
}

const bytesOf = (entry) => Uint8Array.from(atob(entry.Value ?? ""), (letter) => letter.charCodeAt(0));

/** The value as text, or null if it is binary or an editor would change its line endings. */
function text(entry) {
  try {
    const found = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytesOf(entry));
    return found === withEnds(found, endOf(found)) && !UNSEEN.test(found) ? found : null;
  } catch {
    return null;
  }
}

/** The first bytes as numbers and letters, eight a line: that fits a phone. */
function dump(bytes) {
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, MAX_DUMP_BYTES); at += 8) {
    const part = [...bytes.slice(at, at + 8)];
    const numbers = part.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const letters = part.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${at.toString(16).padStart(4, "0")}  ${numbers.padEnd(23)}  ${letters}`);
  }
  return lines.join("\n") + (bytes.length > MAX_DUMP_BYTES ? "\n…" : "");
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

/** A textarea normalizes line endings, so the original ones are restored on save. */
const endOf = (value) => (value.includes("\r\n") ? "\r\n" : "\n");
const withEnds = (value, end) => value.replace(/\r\n?|\n/g, end);

function edit(main, key, report, signal) {
  const path = `/v1/kv/?key=${encodeURIComponent(key)}`; // browsers and proxies strip empty and dot segments from paths
  let stored = null; // as the cluster has it now
  let known = ""; // what the editor began with
  const area = h("textarea", { rows: 16, spellcheck: "false", "aria-label": "Value", disabled: true, oninput: keep });
  const binary = h("pre", { class: "panel", role: "region", tabindex: "0", "aria-label": "Value in bytes", hidden: true });
  const facts = h("p", { class: "facts loading" }, "Loading…");
  const note = h("p", { role: "status" });
  const save = h("button", { type: "button", class: "main", disabled: true, onclick: compare }, "Compare and save…");
  const remove = h("button", { type: "button", class: "danger", disabled: true, onclick: () => confirmChange(`Delete ${key}`, "DELETE", "") }, "Delete…");
  const changes = h("section");
  main.append(facts, area, binary, h("p", { class: "line" }, save, remove), note, changes);

  follow(path, take, report, signal);

  function keep() {
    if (area.value === known) drafts.delete(key);
    else drafts.set(key, area.value);
  }

  function take(found) {
    const first = area.disabled;
    stored = found?.[0] ?? null;
    const value = stored ? text(stored) : "";
    area.disabled = save.disabled = value === null;
    remove.disabled = !stored;
    facts.classList.remove("loading");
    facts.textContent = stored ? about(stored) : "There is no such key yet, or this token may not see it.";
    area.hidden = save.hidden = value === null;
    binary.hidden = value !== null;
    if (value === null) {
      const bytes = bytesOf(stored);
      facts.append(`. ${bytes.length.toLocaleString()} bytes that an editor would change: use `, command(`coordctl kv get ${quoted(key)}`));
      binary.textContent = dump(bytes);
      return;
    }
    const shown = withEnds(value, "\n");
    if (first && drafts.has(key)) {
      area.value = drafts.get(key);
      note.textContent = "Restored your unsaved draft.";
    } else if (area.value === known) area.value = shown;
    else if (shown !== known) note.textContent = "This key changed while you were editing. Compare before you save.";
    known = shown;
    keep();
  }

  function compare() {
    const now = stored ? withEnds(text(stored), "\n") : "";
    if (stored && area.value === now) return (note.textContent = "Nothing has changed.");
    const end = stored ? endOf(text(stored)) : "\n";
    confirmChange("Save it", "PUT", withEnds(area.value, end), difference(now, area.value), jsonError(now) ? "" : jsonError(area.value));
  }

  /** Preview the change, and apply it only if the key is unchanged since the preview (check-and-set). */
  function confirmChange(words, method, body, lines = [], problem = "") {
    const index = stored?.ModifyIndex ?? 0;
    const opener = method === "PUT" ? save : remove;
    const close = () => (changes.replaceChildren(), opener.focus());
    const act = async () => {
      close();
      try {
        const flags = method === "PUT" && stored?.Flags ? `&flags=${stored.Flags}` : "";
        const answer = await request(`${path}&cas=${index}${flags}`, { method, body: method === "PUT" ? body : undefined });
        const done = (await answer.text()).trim() === "true";
        if (done) {
          known = area.value = withEnds(body, "\n");
          drafts.delete(key);
        } else take(await get(path));
        note.textContent = done ? (method === "PUT" ? "Saved." : "Deleted.") : "Failed: the key was modified concurrently. Compare again.";
      } catch (error) {
        note.textContent = `Failed: ${error.message}`;
      }
    };
    note.textContent = "";
    changes.replaceChildren(
      problem && h("p", { class: "warning", role: "alert" }, `This was valid JSON, and is not any more: ${problem}`),
      lines.length ? h("pre", { class: "difference" }, lines.map(([kind, line]) => h("span", { class: kind }, `${line}\n`))) : "",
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
