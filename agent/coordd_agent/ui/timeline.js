// The timeline: events of services, nodes, servers, locks, keys and access, newest first.
//
// The address has the subject, the filter, the oldest row that "Show older" has reached, and the row at the top of the window. The
// view reads older pages until it has all that the address names.

import { Settings, topRow } from "./address.js";
import { follow, getWithRetries } from "./reads.js";
import { NODE_CHECK, NODE_CHECK_LABEL } from "./consul.js";
import { STATUSES, badge, clock, h, link } from "./dom.js";
import { List } from "./list.js";

const PAGE = 100;
const OLDER_PAGE = 500; // the API's maximum
const MAX_ROWS = 50_000; // more than the servers keep, except for changes of keys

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
    id: (one) => one.id,
    row: (one) => [clock(one.Time), badge(toneOf(one.What), one.What), named(one), author(one), one.Text],
    words: (one) => one.words,
  });
  const older = h("button", { type: "button", hidden: true, onclick: () => ((count = list.limit + PAGE), fill()) }, "Show older");
  const note = h("p", { class: "facts", role: "status" });
  const form = h("form", { class: "line", onsubmit: (event) => (event.preventDefault(), look()) }, "About", about, name, h("button", {}, "Show"));
  main.append(h("h1", {}, "Timeline"), form, list.element, note, older);
  list.filter.addEventListener("input", () => (forgetPosition(), fill()));
  let events;
  let count = PAGE;
  let linked = [settings.get("oldest"), topRow()].filter(Boolean);
  signal.addEventListener("abort", () => events.close());
  start();

  function look() {
    for (const one of Object.keys(ABOUT)) if (one) settings.set(one, one === about.value ? name.value.trim() : "");
    forgetPosition();
    events.close();
    start();
  }

  function forgetPosition() {
    [count, linked] = [PAGE, []];
    settings.set("oldest", "");
  }

  function start() {
    const subject = about.value && name.value.trim() ? { [about.value]: name.value.trim() } : {};
    [list.empty, note.textContent, older.hidden] = ["Loading…", "", true];
    list.show([]);
    events = new Events(subject, fill, report);
  }

  /** Show the rows that the address names, or read another page if some are missing. */
  function fill() {
    const text = list.filter.value.trim().toLowerCase();
    const matches = events.rows.filter((one) => one.words.includes(text));
    const places = linked.map((id) => matches.findIndex((one) => one.id === id));
    const isLinkMissing = places.includes(-1);
    const isReading = (isLinkMissing || matches.length < count) && events.readOlder();
    note.textContent = isReading ? "Searching older events…" : isLinkMissing ? "The linked event is no longer in the timeline, or this token may not read it." : "";
    older.hidden = true;
    if (isReading && (isLinkMissing || !matches.length)) return;
    list.limit = Math.max(count, ...places.map((place, which) => place + (linked[which] === settings.get("oldest") ? 1 : PAGE)));
    const shown = matches.slice(0, list.limit);
    if (count > PAGE && shown.length && !isReading) {
      [count, linked] = [PAGE, [shown.at(-1).id]];
      settings.set("oldest", ...linked);
    }
    list.empty = "No events, or this token may not read them.";
    list.show(shown.length ? shown : events.rows);
    older.hidden = isReading || (matches.length === shown.length && !events.hasOlder);
  }
}

/** The newest events of one subject, without gaps. `changed` is called after each page. */
class Events {
  rows = [];
  #path;
  #changed;
  #report;
  #next = "";
  #isReading = false;
  #following = new AbortController();

  constructor(subject, changed, report) {
    this.#path = (parameters) => `/v1/coordd/timeline?${new URLSearchParams({ ...subject, ...parameters })}`;
    [this.#changed, this.#report] = [changed, report];
    follow(this.#path({ limit: PAGE }), (page) => this.#takeNewest(page), report, this.#following.signal);
  }

  get hasOlder() {
    return Boolean(this.#next) && this.rows.length < MAX_ROWS;
  }

  close() {
    this.#following.abort();
    this.#report(this.#path({ limit: PAGE }), null);
  }

  /** Begin to read the next page, and return whether there is one. */
  readOlder() {
    if (this.hasOlder && !this.#isReading) this.#readOlder();
    return this.hasOlder;
  }

  /** A server looks at a part of the time for each page, so a page may be empty and yet have older ones. */
  async #readOlder() {
    const after = this.#next;
    this.#isReading = true;
    const page = await getWithRetries(this.#path({ limit: OLDER_PAGE, after, stale: "" }), this.#report, this.#following.signal);
    this.#isReading = false;
    if (after === this.#next) [this.rows, this.#next] = [[...this.rows, ...page.Rows.map(prepared)], page.Next];
    this.#changed();
  }

  /** Put the newest page before the known rows. If rows between the two may be missing, start over. */
  #takeNewest(page) {
    if (!page.Rows.length && this.rows.length) return;
    const known = new Set(this.rows.map((one) => one.id));
    const fresh = page.Rows.map(prepared).filter((one) => !known.has(one.id));
    if (fresh.length === page.Rows.length || this.rows.length > 2 * MAX_ROWS) [this.rows, this.#next] = [page.Rows.map(prepared), page.Next];
    else this.rows = [...fresh, ...this.rows];
    this.#changed();
  }
}

/** Add the row's id, and the text that the filter searches, which is the text that the row shows. */
function prepared(one) {
  const { Index, Time, Kind, Name, Node, Service, What, By, Text } = one;
  const words = [clock(Time).textContent, What, Kind, nameOf(one), Service, Node, By, Text].join(" ").toLowerCase();
  return { ...one, id: [Index || Time, Kind, Name, Node, What].join(" "), words };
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
