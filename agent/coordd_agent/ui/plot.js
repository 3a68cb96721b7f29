import { clock, h } from "./dom.js";

const [WIDTH, HEIGHT] = [300, 80];
const MIN_SPAN_MS = 60_000;

const svg = (tag, attributes, ...children) => {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
};

const formatValue = (value) => (value ?? 0).toLocaleString(undefined, { maximumFractionDigits: value < 10 ? 1 : 0 });

const timeOf = (age) => clock(new Date(Date.now() - age).toISOString());

/** Lines of [age in ms, value or null] over time, the newest on the right. The axis has times of day, which stay true if the plot is never redrawn. */
export function plot(title, unit, ...lines) {
  const all = lines.flat();
  const span = Math.max(MIN_SPAN_MS, ...all.map(([age]) => age));
  const max = Math.max(0, ...all.map(([, value]) => value ?? 0));
  const at = ([age, value]) => `${(WIDTH * (1 - age / span)).toFixed(1)},${(HEIGHT * (1 - value / Math.max(1, max))).toFixed(1)}`;
  const paths = lines.flatMap((line, place) =>
    // A single point is a line to itself: round ends make it a dot.
    unbroken(line).map((part) => svg("polyline", { points: [part[0], ...part].map(at).join(" "), class: `line-${place}` })),
  );
  const last = lines.map((line) => line.at(-1)?.[1]);
  const newest = last.every((value) => value == null) ? "no data" : last.map(formatValue).join(" / ") + unit;
  return h(
    "figure",
    {},
    h("figcaption", {}, title),
    h("strong", {}, newest),
    svg("svg", { viewBox: `0 -2 ${WIDTH} ${HEIGHT + 4}`, preserveAspectRatio: "none", role: "img", "aria-label": `${title}: ${newest}, max ${formatValue(max)}${unit}` }, ...paths),
    h("small", {}, h("span", {}, timeOf(span)), h("span", {}, `max ${formatValue(max)}${unit}`), h("span", {}, timeOf(0))),
  );
}

/** The parts of a line between which there are no values. */
function unbroken(line) {
  const parts = [[]];
  for (const point of line) {
    if (point[1] != null) parts.at(-1).push(point);
    else if (parts.at(-1).length) parts.push([]);
  }
  return parts.filter((part) => part.length);
}
