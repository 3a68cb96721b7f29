// Differences of lines, and of the words in a changed line, by Myers' algorithm with a budget.

import { h } from "./dom.js";

const MAX_STEPS = 4_000_000;
const STEPS_PER_CHARACTER = 10;
const CONTEXT_LINES = 2;
const CONTEXT_CHARACTERS = 30;
const MAX_UNCHANGED_CHARACTERS = 120;

const lines = (text) => (text ? text.split("\n") : []);
const words = (line) => line.match(/[\p{L}\p{M}\p{N}_]+|./gsu) ?? [];

/** [["same" | "gone" | "new", line], …] */
export const difference = (before, after) => compare(lines(before), lines(after), MAX_STEPS);

/** Group the result of `difference` into [{same, gone, new}, …]: unchanged items, and the change that follows them. */
export function hunks(items) {
  const all = [];
  items.forEach(([kind, item], at) => {
    if (!at || (kind === "same" && items[at - 1][0] !== "same")) all.push({ same: [], gone: [], new: [] });
    all.at(-1)[kind].push(item);
  });
  return all;
}

/** Show the result of `difference`. Lines are appended one by one: a value may have more of them than a call has arguments. */
export function differenceView(lines, label) {
  const view = h("pre", { class: "difference", tabindex: "0", role: "region", "aria-label": label });
  const show = (kind, contents) => contents.forEach((content) => view.append(h("span", { class: kind }, content, "\n")));
  hunks(lines).forEach((hunk, at) => {
    const isChange = hunk.gone.length + hunk.new.length > 0;
    const from = at || !isChange ? CONTEXT_LINES : 0;
    const to = hunk.same.length - (isChange ? CONTEXT_LINES : 0);
    const same = hunk.same.map(shortened);
    if (to - from > 1) {
      show("same", same.slice(0, from));
      show("folded", [`… ${(to - from).toLocaleString()} unchanged lines`]);
      show("same", same.slice(to));
    } else show("same", same);
    const pairs = hunk.gone.length === hunk.new.length && hunk.gone.map((line, at) => compareWords(line, hunk.new[at]));
    for (const [kind, tag] of [["gone", "del"], ["new", "ins"]]) {
      show(kind, pairs ? pairs.map((pair) => marked(pair, kind, tag)) : hunk[kind].map((line) => h(tag, {}, line)));
    }
  });
  return view;
}

const compareWords = (old, now) => hunks(compare(words(old), words(now), STEPS_PER_CHARACTER * (old.length + now.length)));
const marked = (parts, kind, tag) => parts.map((part) => [shortened(part.same.join("")), part[kind].length ? h(tag, {}, part[kind].join("")) : null]);
const shortened = (text) => (text.length > MAX_UNCHANGED_CHARACTERS ? `${text.slice(0, CONTEXT_CHARACTERS)} … ${text.slice(-CONTEXT_CHARACTERS)}` : text);

/** Return the number of equal items or characters from old[x] and now[y] on. */
export function commonLength(old, now, x = 0, y = 0) {
  let size = 0;
  while (x + size < old.length && old[x + size] === now[y + size]) size += 1;
  return size;
}

/** Beyond `steps`, everything between the common prefix and suffix counts as replaced. */
function compare(old, now, steps) {
  const head = commonLength(old, now);
  const tail = commonLength(old.slice(head).reverse(), now.slice(head).reverse());
  const middle = search(old.slice(head, old.length - tail), now.slice(head, now.length - tail), steps);
  const matches = [[0, 0, head], ...middle.map(([x, y, size]) => [head + x, head + y, size]), [old.length - tail, now.length - tail, tail]];
  const items = [];
  let [i, j] = [0, 0];
  for (const [x, y, size] of matches) {
    for (; i < x; i += 1) items.push(["gone", old[i]]);
    for (; j < y; j += 1) items.push(["new", now[j]]);
    for (; i < x + size; i += 1, j += 1) items.push(["same", old[i]]);
  }
  return items;
}

/** Return the matches of a shortest edit script as [[x, y, size], …], or none if the steps run out. */
function search(old, now, steps) {
  if (!old.length || !now.length) return [];
  let furthest = [{ end: 0 }]; // one path for each diagonal that the edits so far can reach
  for (let edits = 0; ; edits += 1) {
    const next = [];
    for (let deletions = 0; deletions <= edits; deletions += 1) {
      const [left, above] = [furthest[deletions - 1], furthest[deletions]];
      const isInsertion = !left || left.end < above?.end;
      const x = isInsertion ? above.end : left.end + 1;
      const y = x + edits - 2 * deletions;
      const size = commonLength(old, now, x, y);
      let { path } = isInsertion ? above : left;
      if (size) path = { match: [x, y, size], previous: path };
      if (x + size >= old.length && y + size >= now.length) {
        const matches = [];
        for (; path; path = path.previous) matches.push(path.match);
        return matches.reverse();
      }
      next.push({ end: x + size, path });
      steps -= 1 + size;
      if (steps < 0) return [];
    }
    furthest = next;
  }
}
