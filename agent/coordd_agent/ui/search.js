// One field for everything. The names of services, nodes, servers and locks are kept up to date, and searched in the browser. Keys and
// instances may be very many, so the cluster searches them once the typing pauses.

import { Settings } from "./address.js";
import { follow, getWithRetries, onOutage, repeat } from "./reads.js";
import { SERVERS_LABEL, SERVERS_PATH, SERVERS_SERVICE, areServers } from "./consul.js";
import { badge, copyable, h, link } from "./dom.js";
import { Rows, worstFirst } from "./list.js";
import { serviceStatuses } from "./services.js";

const MAX_RESULTS = 10; // of each kind
const TYPING_MS = 300;
const SERVERS_EVERY_MS = 5_000;

const field = document.getElementById("search");

const filtered = (view, text) => `#/${view}?${new URLSearchParams({ filter: text })}`;

/** Each kind's title, the heading of its column `detail`, and the link to a result. */
const KINDS = {
  services: ["Services", "Tags", ({ name, label }) => link(label, "services", name)],
  instances: ["Instances", "Service and node", ({ name, service }) => h("a", { href: filtered(`services/${encodeURIComponent(service)}`, name) }, name)],
  nodes: ["Nodes", "Address", ({ name }) => link(name, "nodes", name)],
  servers: ["Servers", "Address", ({ name }) => link(name, "servers")],
  locks: ["Locks", "", ({ name }) => h("a", { href: filtered("locks", name) }, name)],
  keys: ["Keys", "", ({ name }) => link(name, "keys", ...name.split("/"))],
};

export function search(main, _, report, signal) {
  const settings = new Settings();
  const sections = Object.fromEntries(Object.keys(KINDS).map((kind) => [kind, section(kind)]));
  const note = h("p", { class: "empty", role: "status" });
  main.append(h("h1", {}, "Search"), note, ...Object.values(sections).map((one) => one.element));
  const names = followNames(draw, report, signal);
  const pending = new Set();
  let searching = new AbortController();
  let opensFirst = false;
  if (field.value) settings.set("for", field.value); // more was typed while the view began
  else field.value = settings.get("for");
  field.addEventListener("input", () => (settings.set("for", field.value), searchCluster(TYPING_MS)), { signal });
  field.addEventListener("keydown", ({ key }) => key === "Enter" && ((opensFirst = true), draw()), { signal });
  signal.addEventListener("abort", () => (searching.abort(), (field.value = "")));
  searchCluster(0);

  function draw() {
    const text = field.value.trim();
    const matches = (item) => [item.label ?? item.name, item.name, item.detail].some((word) => word?.toLowerCase().includes(text.toLowerCase()));
    const lists = names();
    for (const [kind, items] of Object.entries(lists)) sections[kind].show(text && items ? worstFirst(items.filter(matches)) : [], text);
    const isSearching = pending.size > 0 || Object.values(lists).includes(undefined);
    const first = main.querySelector(".found:not([hidden]) td a");
    note.hidden = Boolean(text) && !isSearching && Object.values(sections).some((one) => !one.element.hidden);
    note.textContent = !text ? "Type part of a name." : isSearching ? "Searching…" : "No matches, or none that this token may see.";
    if (opensFirst && first) first.click();
    opensFirst &&= isSearching && !first;
  }

  function searchCluster(delay) {
    const text = field.value.trim();
    searching.abort();
    searching = new AbortController();
    const current = searching.signal;
    const read = (path) => getWithRetries(path, report, current);
    opensFirst = false;
    pending.clear();
    for (const [kind, find] of Object.entries({ keys: findKeys, instances: findInstances })) {
      sections[kind].show([], text);
      if (!text) continue;
      pending.add(kind);
      setTimeout(async () => {
        const { items, remark } = await find(text, read);
        if (current.aborted) return;
        sections[kind].show(items, text, remark);
        pending.delete(kind);
        draw();
      }, delay);
    }
    draw();
  }
}

/** Follow the lists that the browser searches, and return a function that gives their items by kind, or undefined until they are read. */
function followNames(changed, report, signal) {
  const known = {};
  const keep = (name) => (body) => ((known[name] = body ?? []), changed());
  for (const [name, path] of Object.entries({ services: "/v1/catalog/services", nodes: "/v1/catalog/nodes", locks: "/v1/coordd/locks", troubles: "/v1/coordd/troubles", consul: SERVERS_PATH })) follow(path, keep(name), report, signal);
  // Most tokens may not read the servers.
  repeat("/v1/coordd/servers", ({ Servers }) => keep("servers")(Servers), (path, error) => (error?.status === 403 ? keep("servers")([]) : report(path, error)), signal, SERVERS_EVERY_MS);
  onOutage(changed, signal);
  return () => {
    const ofService = serviceStatuses(known.troubles);
    const ofNodes = new Map(known.troubles?.Nodes.map((one) => [one.Name, one.Status]));
    const rest = known.troubles ? "passing" : "unknown";
    const labelOf = (name) => (name === SERVERS_SERVICE && areServers(known.consul) ? SERVERS_LABEL : name);
    return {
      services: known.services && Object.entries(known.services).map(([name, tags]) => ({ name, label: labelOf(name), detail: tags.join(", "), status: ofService(name, labelOf(name) !== name) })),
      nodes: known.nodes?.map(({ Node, Address }) => ({ name: Node, detail: Address, status: ofNodes.get(Node) ?? rest })),
      servers: known.servers?.map(({ Name, Address }) => ({ name: Name, detail: Address })),
      locks: known.locks?.map(({ Name }) => ({ name: Name })),
    };
  };
}

async function findKeys(text, read) {
  const { Keys, More, Unsearched } = await read(`/v1/coordd/keys?stale&limit=${MAX_RESULTS}&containing=${encodeURIComponent(text)}`);
  const remark = Unsearched ? "There are too many keys to search them all. Open their directory to see more." : More ? "More keys match. Type more of the name." : "";
  return { items: Keys.map((name) => ({ name })), remark };
}

/** Find instances by id, except those whose service is a result by its name. */
async function findInstances(text, read) {
  const pattern = JSON.stringify(`(?i)${text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")}`);
  const query = `stale&filter=${encodeURIComponent(`ServiceID matches ${pattern} and ServiceName not matches ${pattern}`)}`;
  const services = Object.keys(await read(`/v1/catalog/services?${query}`));
  const items = [];
  while (services.length && items.length <= MAX_RESULTS) {
    const instances = await read(`/v1/catalog/service/${encodeURIComponent(services.shift())}?${query}`);
    items.push(...instances.slice(0, MAX_RESULTS + 1).map(({ ServiceID, ServiceName, Node }) => ({ name: ServiceID, service: ServiceName, detail: `${ServiceName} on ${Node}` })));
  }
  return { items: items.slice(0, MAX_RESULTS), remark: items.length > MAX_RESULTS ? "More instances match. Type more of the id." : "" };
}

/** The first matches of one kind. A `remark` says why the items are not all matches. */
function section(kind) {
  const [title, detailHeading, linkTo] = KINDS[kind];
  const heading = h("h2", {}, title);
  const more = h("p", { class: "facts" });
  const rows = new Rows({
    columns: ["Name", "Status", detailHeading].filter(Boolean),
    id: ({ name, detail }) => `${name} ${detail}`,
    row: (one) => [linkTo(one), one.status ? badge(one.status) : "", ...(detailHeading ? [detailHeading === "Address" ? copyable(one.detail) : one.detail] : [])],
  });
  const element = h("section", { class: "found", hidden: true }, heading, rows.element, more);
  const show = (items, text, remark = "") => {
    element.hidden = !items.length && !remark;
    heading.textContent = remark ? title : `${title} (${items.length.toLocaleString()})`;
    rows.show(items.slice(0, MAX_RESULTS));
    more.replaceChildren(items.length > MAX_RESULTS ? h("a", { href: filtered(kind, text) }, `All ${items.length.toLocaleString()}`) : remark);
  };
  return { element, show };
}
