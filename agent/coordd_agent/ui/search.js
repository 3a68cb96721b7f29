// One field for everything: services, nodes, keys and locks with some text in their names. Services, nodes and locks are read once and
// looked through here. Of keys there may be very many, so the servers look through them, once the typing pauses.

import { Settings } from "./address.js";
import { get } from "./reads.js";
import { SERVERS_LABEL, SERVERS_PATH, SERVERS_SERVICE, areServers } from "./consul.js";
import { badge, copyable, h, link } from "./dom.js";
import { Rows, worstFirst } from "./list.js";

const MAX_RESULTS = 10; // of each kind
const TYPING_MS = 300;

const field = document.getElementById("search");

/** The kinds that are searched in the browser: the endpoint, and a row's cells. The first cell is the name. */
const KINDS = {
  services: ["Services", "/v1/catalog/services?stale", (all) => Object.keys(all).map((name) => [name])],
  nodes: ["Nodes", "/v1/catalog/nodes?stale", (all) => all.map((one) => [one.Node, one.Address])],
  locks: ["Locks", "/v1/coordd/locks?stale", (all) => all.map((one) => [one.Name])],
};

export function search(main, _, report, signal) {
  const settings = new Settings();
  const sections = [...Object.keys(KINDS), "keys"].map((kind) => [kind, section(kind)]);
  const parts = Object.fromEntries(sections);
  const note = h("p", { class: "empty", role: "status" });
  main.append(h("h1", {}, "Search"), note, ...sections.map(([, one]) => one.element));
  const known = {};
  let troubles = { Services: [], Nodes: [] };
  let hasServers = false;
  let typing;
  let latestSearch = 0;
  if (field.value) settings.set("for", field.value); // more was typed while the view began
  else field.value = settings.get("for");
  field.addEventListener("input", () => (settings.set("for", field.value), draw(), lookForKeys(TYPING_MS)), { signal });
  signal.addEventListener("abort", () => (clearTimeout(typing), (field.value = "")));

  const read = (path, take) => get(path).then((found) => signal.aborted || (take(found), report(path, null), draw()), (error) => report(path, error));
  for (const [kind, [, path, listed]] of Object.entries(KINDS)) read(path, (found) => (known[kind] = listed(found ?? [])));
  read("/v1/coordd/troubles?stale", (found) => (troubles = found));
  read(`${SERVERS_PATH}?stale`, (found) => (hasServers = areServers(found)));
  draw();
  lookForKeys(0);

  function draw() {
    const text = field.value.trim().toLowerCase();
    const statuses = { services: troubles.Services, nodes: troubles.Nodes, locks: [] };
    for (const kind of Object.keys(KINDS)) {
      const labelOf = (name) => (kind === "services" && name === SERVERS_SERVICE && hasServers ? SERVERS_LABEL : name);
      const found = text ? (known[kind] ?? []).filter((words) => [...words, labelOf(words[0])].some((word) => word.toLowerCase().includes(text))) : [];
      const bad = new Map(statuses[kind].map((one) => [one.Name, one.Status]));
      const items = found.map(([name, beside]) => ({ name, label: labelOf(name), beside, status: kind === "locks" ? "" : (bad.get(name) ?? "passing") }));
      parts[kind].show(worstFirst(items), field.value.trim());
    }
    if (!text) parts.keys.show([]);
    updateNote();
  }

  function lookForKeys(pause) {
    clearTimeout(typing);
    const text = field.value.trim();
    const searchId = (latestSearch += 1);
    if (!text) return;
    typing = setTimeout(async () => {
      const path = `/v1/coordd/keys?stale&limit=${MAX_RESULTS}&containing=${encodeURIComponent(text)}`;
      try {
        const found = await get(path);
        if (signal.aborted || searchId !== latestSearch) return;
        parts.keys.show(found.Keys.map((name) => ({ name })), text, found);
        report("keys", null);
      } catch (error) {
        if (searchId === latestSearch) report("keys", error);
      }
      updateNote();
    }, pause);
  }

  function updateNote() {
    const none = sections.every(([, one]) => one.element.hidden);
    note.hidden = !none;
    note.textContent = field.value.trim() ? "No matches, or none that this token may see." : "Type part of a name.";
  }
}

/** The first matches of one kind. */
function section(kind) {
  const title = KINDS[kind]?.[0] ?? "Keys";
  const heading = h("h2", {}, title);
  const more = h("p", { class: "facts" });
  const rows = new Rows({
    columns: ["Name", "Status", "Address"],
    id: (one) => one.name,
    row: (one) => [shown(kind, one), one.status ? badge(one.status) : "", copyable(one.beside)],
  });
  const element = h("section", { class: "found", hidden: true }, heading, rows.element, more);
  const show = (items, text, { More, Unsearched } = {}) => {
    element.hidden = !items.length && !Unsearched;
    heading.textContent = kind === "keys" ? title : `${title} (${items.length.toLocaleString()})`;
    rows.show(items.slice(0, MAX_RESULTS));
    more.replaceChildren();
    if (items.length > MAX_RESULTS) more.append(h("a", { href: `#/${kind}?${new URLSearchParams({ filter: text })}` }, `All ${items.length.toLocaleString()}`));
    if (More) more.append("More keys match. Type more of the name.");
    if (Unsearched) more.append("There are too many keys to search them all. Open their directory to see more.");
  };
  return { element, show };
}

function shown(kind, { name, label = name }) {
  if (kind === "locks") return h("a", { href: `#/locks?${new URLSearchParams({ filter: name })}` }, name);
  return link(label, kind, ...(kind === "keys" ? name.split("/") : [name]));
}
