// A line diff by longest common subsequence. Very long inputs are shown as one replaced block.

import { h } from "./dom.js";

const MAX_CELLS = 4_000_000;

const lines = (text) => (text ? text.split("\n") : []);

/** [["same" | "gone" | "new", line], …] */
export function difference(before, after) {
  const old = lines(before);
  const now = lines(after);
  let head = 0;
  while (head < old.length && head < now.length && old[head] === now[head]) head += 1;
  let tail = 0;
  while (tail < old.length - head && tail < now.length - head && old.at(-1 - tail) === now.at(-1 - tail)) tail += 1;
  const same = (lines) => lines.map((line) => ["same", line]);
  return [
    ...same(old.slice(0, head)),
    ...middle(old.slice(head, old.length - tail), now.slice(head, now.length - tail)),
    ...same(old.slice(old.length - tail)),
  ];
}

/** Show the result of `difference`. Lines are appended one by one: a value may have more of them than a call has arguments. */
export function differenceView(lines, label) {
  const view = h("pre", { class: "difference", tabindex: "0", role: "region", "aria-label": label });
  for (const [kind, line] of lines) view.append(h("span", { class: kind }, `${line}\n`));
  return view;
}

function middle(old, now) {
  if (old.length * now.length > MAX_CELLS) return [...old.map((line) => ["gone", line]), ...now.map((line) => ["new", line])];
  const width = now.length + 1;
  const common = new Uint32Array((old.length + 1) * width); // LCS length of the suffixes at (i, j)
  for (let i = old.length - 1; i >= 0; i -= 1) {
    for (let j = now.length - 1; j >= 0; j -= 1) {
      const at = i * width + j;
      common[at] = old[i] === now[j] ? common[at + width + 1] + 1 : Math.max(common[at + width], common[at + 1]);
    }
  }
  const found = [];
  let [i, j] = [0, 0];
  while (i < old.length && j < now.length) {
    if (old[i] === now[j]) {
      found.push(["same", old[i]]);
      i += 1;
      j += 1;
    } else if (common[(i + 1) * width + j] >= common[i * width + j + 1]) {
      found.push(["gone", old[i]]);
      i += 1;
    } else {
      found.push(["new", now[j]]);
      j += 1;
    }
  }
  return [...found, ...old.slice(i).map((line) => ["gone", line]), ...now.slice(j).map((line) => ["new", line])];
}
