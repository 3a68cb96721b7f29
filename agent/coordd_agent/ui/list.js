// Live-updating tables.

import { Settings, topRow } from "./address.js";
import { STATUSES, badge, h } from "./dom.js";

const FIRST_ROWS = 100;
const MAX_OPENED = 20; // in the address
const CLICK_MS = 100; // on a touchscreen the click comes some time after the finger has gone
const LONGEST_PRESS_MS = 10_000;
const ORDER = new Intl.Collator(undefined, { numeric: true });

/** Redraws deferred until the mouse button is released, because a row that moves would lose the click. */
const late = new Map();
let pressed = false;
let longest;

export function unlessPressed(owner, draw) {
  if (pressed) return late.set(owner, draw);
  late.delete(owner);
  draw();
}

function released() {
  pressed = false;
  for (const [owner, draw] of [...late]) unlessPressed(owner, draw);
}

function press({ button }) {
  if (button) return; // a menu may open, and no event reports the release
  pressed = true;
  clearTimeout(longest);
  longest = setTimeout(released, LONGEST_PRESS_MS);
}

addEventListener("pointerdown", press, true);
addEventListener("click", () => ((pressed = false), setTimeout(released)), true);
for (const end of ["pointerup", "pointercancel", "blur"]) addEventListener(end, () => setTimeout(released, CLICK_MS));

/** Sort items by severity, worst first. Items without a status keep their order. */
export const worstFirst = (items) => items.toSorted((one, other) => STATUSES.indexOf(other.status) - STATUSES.indexOf(one.status));

/**
 * Change `old` into what `made` shows. Elements of the same kind stay, and so do the focus in them, a click that has begun on them, and
 * whether details are open.
 */
export function become(old, made) {
  if (old.nodeName !== made.nodeName) return old.replaceWith(made);
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== made.data) old.data = made.data;
    return;
  }
  for (const { name } of [...old.attributes]) if (name !== "open" && !made.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of made.attributes) if (name !== "open" && old.getAttribute(name) !== value) old.setAttribute(name, value);
  const [before, after] = [[...old.childNodes], [...made.childNodes]];
  after.forEach((child, place) => (before[place] ? become(before[place], child) : old.append(child)));
  for (const child of before.slice(after.length)) child.remove();
}

/**
 * A table of items. `id` names one, `row` gives its cells, text or elements, from the item alone. `more` gives what is shown below
 * them once the first cell is clicked, from the start if the item is not well. Rows whose items stay the same stay in place, with
 * their focus and what was opened in them. `labelled`: on narrow screens, too, the cells need the names of their columns. `settings`
 * keep what was opened and closed. Without items the table is hidden.
 */
export class Rows {
  constructor({ columns, id, row, more, labelled, settings, heads = columns }) {
    this.columns = columns;
    this.id = id;
    this.row = row;
    this.more = more;
    this.settings = settings;
    this.known = new Map(); // id to [what the row was made of, its element]
    this.heads = heads.map((head) => h("th", { scope: "col" }, head));
    this.element = h("table", { class: labelled && "labelled", hidden: true }, h("thead", {}, h("tr", {}, this.heads)));
  }

  show(items) {
    unlessPressed(this, () => this.draw(items));
  }

  draw(items) {
    this.element.hidden = !items.length;
    const focused = document.activeElement; // an element that is moved loses it
    const known = new Map(items.map((item) => [this.id(item), this.known.get(this.id(item))]));
    for (const [id, [, element]] of this.known) if (!known.has(id)) element.remove();
    items.forEach((item, place) => {
      const made = JSON.stringify(item);
      let [before, element] = known.get(this.id(item)) ?? [];
      if (made !== before) element = this.renewed(element, item);
      const there = this.element.tBodies[place];
      if (there !== element) this.element.insertBefore(element, there ?? null);
      known.set(this.id(item), [made, element]);
    });
    this.known = known;
    if (focused !== document.activeElement) focused.focus({ preventScroll: true });
  }

  scrollTo(id) {
    this.known.get(id)?.[1].scrollIntoView();
  }

  renewed(old, item) {
    const cells = this.row(item);
    if (this.more) cells[0] = this.details(item, cells[0]);
    const row = h("tbody", { "data-id": this.id(item) }, h("tr", {}, cells.map((cell, place) => h("td", { "data-label": this.columns[place] }, cell))));
    if (this.more) row.append(h("tr", { class: "more" }, h("td", { colspan: cells.length }, this.more(item))));
    if (!old) return row;
    if (this.more && cells[0].open) old.querySelector("details").open = true; // an item that has just failed
    become(old, row);
    return old;
  }

  details(item, cell) {
    const id = this.id(item);
    const [opened, closed] = ["open", "closed"].map((name) => this.settings.all(name).includes(id));
    const details = h("details", { open: opened || (item.status !== "passing" && !closed) }, h("summary", { onclick: () => keep(!details.open) }, cell));
    const keep = (open) => {
      for (const name of ["open", "closed"]) {
        const others = this.settings.all(name).filter((one) => one !== id).slice(-MAX_OPENED);
        this.settings.set(name, ...others, (name === "open") === open && id);
      }
    };
    return details;
  }
}

/**
 * A long list: the first rows are drawn, the rest can be asked for. Items with a `status` can be chosen by it, and the bad ones stand
 * first. `sorts` says of columns by what else to sort. `empty` says what it means that there is none. `name` distinguishes its parameters in the
 * URL from those of another list in the same view.
 */
export class List {
  constructor({ name, words, empty, sorts = {}, ...table }) {
    this.settings = new Settings(name);
    const head = (column) => (sorts[column] ? h("button", { type: "button", class: "sort", onclick: () => this.sortBy(column) }, column) : column);
    this.rows = new Rows({ ...table, settings: this.settings, heads: table.columns.map(head) });
    this.columns = table.columns;
    this.sorts = sorts;
    this.words = words;
    this.empty = empty;
    this.limit = FIRST_ROWS;
    this.returnTo = topRow(); // once there are rows
    this.items = [];
    this.filter = h("input", { type: "search", placeholder: "Filter  ( / )", "aria-label": "Filter", value: this.settings.get("filter"), oninput: () => this.set("filter", this.filter.value) });
    this.offered = new Set();
    const choose = (status) => () => this.set("status", this.settings.get("status") === status ? "" : status);
    this.buttons = new Map(STATUSES.toReversed().map((status) => [status, h("button", { type: "button", onclick: choose(status) }, badge(status))]));
    this.counts = h("span", { class: "counts" }, ...this.buttons.values());
    this.tools = h("p", { class: "line", hidden: true }, this.filter, this.counts);
    this.note = h("p", { class: "empty loading" }, "Loading…");
    this.more = h("button", { type: "button", hidden: true, onclick: () => ((this.limit *= 4), this.draw()) });
    this.element = h("section", {}, this.tools, this.rows.element, this.note, this.more);
  }

  set(name, value) {
    this.settings.set(name, value);
    this.draw();
  }

  /** Cycle through ascending, descending and the original order. */
  sortBy(column) {
    const next = { [column]: `-${column}`, [`-${column}`]: "" };
    this.set("sort", next[this.settings.get("sort")] ?? column);
  }

  show(items) {
    for (const { status } of items) if (status) this.offered.add(status);
    this.items = items;
    this.tools.hidden = !items.length;
    this.note.classList.remove("loading");
    this.draw();
  }

  draw() {
    const wanted = this.filter.value.trim().toLowerCase();
    const named = wanted ? this.items.filter((item) => this.words(item).toLowerCase().includes(wanted)) : this.items;
    const only = this.settings.get("status");
    this.drawCounts(named, only);
    const found = this.sorted(only ? named.filter((item) => item.status === only) : named);
    const id = found.length ? this.returnTo : "";
    if (id) this.returnTo = "";
    while (id && found.findIndex((item) => this.rows.id(item) === id) >= this.limit) this.limit *= 4;
    this.rows.show(found.slice(0, this.limit));
    this.rows.scrollTo(id);
    this.note.hidden = found.length > 0;
    this.note.replaceChildren(...(this.items.length ? ["Nothing matches the filter."] : [this.empty].flat()));
    this.more.hidden = found.length <= this.limit;
    this.more.textContent = `Show more (${(found.length - this.limit).toLocaleString()} left)`;
  }

  sorted(items) {
    const sort = this.settings.get("sort");
    const column = sort.replace(/^-/, "");
    const by = this.sorts[column];
    this.rows.heads.forEach((head, place) => {
      if (by && this.columns[place] === column) head.setAttribute("aria-sort", sort === column ? "ascending" : "descending");
      else head.removeAttribute("aria-sort");
    });
    if (!by) return worstFirst(items);
    const found = items.map((item) => [by(item), item]).sort(([one], [other]) => ORDER.compare(one, other));
    return (sort === column ? found : found.reverse()).map(([, item]) => item);
  }

  /** How many there are in each status, if not all are in one; a click shows these alone, and another one all. A status stays offered,
   * and its button in place: else a click would miss it while a check changes all the time. */
  drawCounts(items, only) {
    for (const [status, button] of this.buttons) {
      const count = items.filter((item) => item.status === status).length;
      button.hidden = only !== status && (this.offered.size < 2 || !this.offered.has(status));
      button.setAttribute("aria-pressed", String(only === status));
      become(button.firstChild, badge(count ? status : "none", `${count.toLocaleString()} ${status}`));
    }
  }
}
