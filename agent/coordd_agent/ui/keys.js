// The key browser: directories, and the way to each key's editor.

import { Settings, topRow } from "./address.js";
import { isDenied, request, write } from "./api.js";
import { follow } from "./reads.js";
import { propose } from "./dialog.js";
import { h, link } from "./dom.js";
import { KeyEditor } from "./key_editor.js";
import { Rows } from "./list.js";
import { keyLink, keyPath } from "./values.js";
import { deletedKeys } from "./versions.js";

const FIRST_KEYS = 100;
const TYPING_MS = 200;
const DELETION_TIMEOUT_MS = 300_000; // the agent deletes a large directory in many steps
const OWN_VALUE = "(the value of this directory)";

const encode = (key) => key.split("/").map(encodeURIComponent).join("/");

export function keys(main, parts, report, signal) {
  const path = parts.join("/");
  const isOwnValue = path.endsWith("/") && new Settings().get("value");
  main.append(h("h1", {}, crumbs(isOwnValue ? path + OWN_VALUE : path)));
  if (isOwnValue || (path && !path.endsWith("/"))) new KeyEditor(path, report, signal).open(main);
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
    row: (name) => [name === path ? keyLink(OWN_VALUE, name) : link(name.slice(path.length), "keys", ...name.split("/"))],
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
    oninput: () => ((remove.hidden = true), clearTimeout(typing), (typing = setTimeout(look, TYPING_MS))),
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
    remove.hidden = !path || !found.Keys.length || Boolean(begin.value); // it would also delete the keys that the filter hides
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
      await write("DELETE", `${keyPath(path)}&recurse&until=${until}`, undefined, AbortSignal.timeout(DELETION_TIMEOUT_MS));
      if (!signal.aborted) refresh();
      const left = await count().catch(() => null);
      done.textContent = left?.number ? `Deleted. Kept ${left.words} written in the meantime or held by a lock.` : "Deleted.";
    };
    propose({ text: `This deletes ${words} in ${path}. Only keys with versions can be restored.`, action: `Delete ${words}`, danger: true, act, signal });
  } catch (error) {
    done.textContent = `The keys can't be counted: ${error.message}`;
  }
}
