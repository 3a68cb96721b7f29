// The timeline: events of services, nodes, servers, locks, keys and access, newest first.

import { Settings } from "./address.js";
import { follow, get } from "./reads.js";
import { NODE_CHECK, NODE_CHECK_LABEL } from "./consul.js";
import { STATUSES, badge, clock, h, link } from "./dom.js";
import { List } from "./list.js";

const PAGE = 100;

/** The timeline's subjects, keyed by query parameter. Locks and keys match by prefix. */
const ABOUT = { "": "everything", service: "the service", node: "the node", lock: "locks that begin with", key: "keys that begin with", by: "changes by" };

export function timeline(main, _, report, signal) {
  const settings = new Settings();
  const chosen = Object.keys(ABOUT).find((one) => one && settings.get(one)) ?? "";
  const about = h("select", { "aria-label": "Subject" }, Object.entries(ABOUT).map(([value, text]) => h("option", { value, selected: value === chosen }, text)));
  const name = h("input", { "aria-label": "Name", value: settings.get(chosen), autocomplete: "off", hidden: !chosen });
  about.addEventListener("change", () => ((name.hidden = !about.value), about.value ? name.focus() : look()));
  const list = new List({
    columns: ["Time", "Event", "Name", "By", "Output"],
    id: (one) => [one.Index || one.Time, one.Kind, one.Name, one.Node, one.What].join(" "),
    row: (one) => [clock(one.Time), badge(toneOf(one.What), one.What), named(one), author(one), one.Text],
    words: (one) => [...Object.values(one), nameOf(one)].join(" "),
    empty: "No events, or this token may not read them.",
  });
  const older = h("button", { type: "button", hidden: true, onclick: showOlder }, "Show older");
  const form = h("form", { class: "line", onsubmit: (event) => (event.preventDefault(), look()) }, "About", about, name, h("button", {}, "Show"));
  main.append(h("h1", {}, "Timeline"), form, list.element, older);
  let rows = [];
  let next = "";
  let path = "";
  let following = new AbortController();
  signal.addEventListener("abort", () => following.abort());
  look();

  function look() {
    for (const one of Object.keys(ABOUT)) if (one) settings.set(one, one === about.value ? name.value.trim() : "");
    const which = about.value && name.value.trim() ? `&${new URLSearchParams({ [about.value]: name.value.trim() })}` : "";
    path = `/v1/coordd/timeline?limit=${PAGE}${which}`;
    rows = [];
    following.abort();
    following = new AbortController();
    follow(path, take, (_, error) => report("timeline", error), following.signal);
  }

  /**
   * Put the newest page before what is known. If so much has happened that something between them is missing, start over. A server
   * looks at a part of the time for each page, so a page may be empty and yet have older ones.
   */
  function take(found) {
    if (!found) list.empty = "This agent does not provide a timeline.";
    const [page, known] = [found?.Rows ?? [], new Set(rows.map(list.rows.id))];
    const fresh = page.filter((one) => !known.has(list.rows.id(one)));
    if (!page.length && rows.length) return;
    if (fresh.length === page.length) [rows, next] = [page, found?.Next ?? ""];
    else rows = [...fresh, ...rows];
    draw();
    if (!rows.length && next) showOlder();
  }

  async function showOlder() {
    const requestedPath = path;
    try {
      let found = { Rows: [], Next: next };
      while (!found.Rows.length && found.Next) {
        found = await get(`${path}&after=${encodeURIComponent(found.Next)}&stale`);
        if (signal.aborted || requestedPath !== path) return;
      }
      [rows, next] = [[...rows, ...found.Rows], found.Next];
      if (rows.length > found.Rows.length) list.limit += PAGE;
      draw();
      report("older", null);
    } catch (error) {
      report("older", error);
    }
  }

  function draw() {
    list.show(rows);
    older.hidden = !next;
  }
}

/** An unresponsive node ranks like a critical check. */
const toneOf = (what) => ({ silent: "critical", alive: "passing", "maintenance on": "warning", drained: "warning" })[what] ?? (STATUSES.includes(what) ? what : "none");

const author = ({ By, Accessor }) => (By ? h("span", { title: Accessor }, By) : "");

const nameOf = ({ Kind, Name }) => (Kind === "check" && Name === NODE_CHECK ? NODE_CHECK_LABEL : Name);

/** "web:http of web on n1", with links to what has a view. */
function named({ Kind, Name, Node, Service }) {
  const views = { node: ["nodes", Name], key: ["keys", ...Name.split("/")], service: Service === Name && ["services", Name] };
  const shown = views[Kind] ? link(Name, ...views[Kind]) : nameOf({ Kind, Name });
  const of = Service && Service !== Name ? [" of ", link(Service, "services", Service)] : "";
  const on = Node && Node !== Name ? [" on ", link(Node, "nodes", Node)] : "";
  return [h("small", {}, Kind), " ", shown, of, on];
}
