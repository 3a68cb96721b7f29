// The rows of `coordctl status`, above every view.

import { badge, clock, h, link } from "./dom.js";
import { become, unlessPressed } from "./list.js";
import { onOutage, outage, repeat } from "./reads.js";

const MIN_EVERY_MS = 5_000; // the agent shares an answer for this long
const MAX_EVERY_MS = 30_000;
const SLOWDOWN = 100; // in a large catalog, a tab uses about 1 % of a server's time
const MAX_ROWS = 50;

/** Each level's colour, and its words for one row and for several. */
const LEVELS = { problem: ["critical", "problem", "problems"], unknown: ["unknown", "unknown", "unknown"], note: ["none", "note", "notes"] };
const VIEWS = { service: "services", node: "nodes", agent: "nodes" };

const element = document.getElementById("status");
const [headline, list] = element.children;

function subject({ Kind, Subkind, Name }) {
  if (Subkind) return `${Subkind} ${Name}`.trim(); // a job has no view
  if (Kind === "server" || Kind === "cluster") return link(`${Kind} ${Name}`.trim(), "servers");
  return Name && VIEWS[Kind] ? link(`${Kind} ${Name}`, VIEWS[Kind], Name) : `${Kind} ${Name}`.trim();
}

/** The rows quote commands in backticks. */
const withCode = (text) => text.split(/`([^`]+)`/).map((part, place) => (place % 2 ? h("code", {}, part) : part));

const row = (item) => h("li", {}, badge(LEVELS[item.Level][0], item.Level), h("span", {}, subject(item), ": ", withCode(item.Text)));

/** The headline is green only if the answer is current, and has nothing but notes. */
function summary({ Items, Omitted }, isCurrent) {
  const count = (level) => Items.filter(({ Level }) => Level === level).length;
  const counts = Object.entries(LEVELS).filter(([level]) => count(level)).map(([level, [, one, many]]) => `${count(level).toLocaleString()} ${count(level) === 1 ? one : many}`);
  const details = [...counts, ...(Omitted ? [`${Omitted.toLocaleString()} more`] : [])].join(", ");
  if (count("problem")) return [badge("critical", details)];
  const verdict = !isCurrent ? badge("unknown", "Health unknown") : count("unknown") ? badge("unknown", "Health partly unknown") : badge("passing", "All healthy");
  return [verdict, " ", h("small", {}, details)];
}

/** Show the status for this tab's token until `signal` is aborted. */
export function showStatus(signal) {
  let answer = null;
  let asOf;
  let hasFailed = false;
  let hadProblem = false;
  const draw = () => {
    const { Items, Omitted } = answer ?? { Items: [], Omitted: 0 };
    const isCurrent = Boolean(answer) && !hasFailed && !outage();
    const age = answer && !isCurrent ? h("small", {}, " as of ", clock(new Date(asOf).toISOString())) : null;
    become(headline, h("summary", {}, answer || hasFailed || outage() ? summary({ Items, Omitted }, isCurrent) : badge("unknown", "Checking health…"), age));
    const sorted = Object.keys(LEVELS).flatMap((level) => Items.filter(({ Level }) => Level === level));
    const more = Math.max(0, sorted.length - MAX_ROWS) + Omitted;
    become(list, h("ul", { tabindex: "0", "aria-label": "Status" }, sorted.slice(0, MAX_ROWS).map(row), more ? h("li", {}, `${more.toLocaleString()} more: see coordctl status --output json`) : null));
    element.classList.toggle("old", hasFailed);
    const hasProblem = Items.some(({ Level }) => Level === "problem");
    if (hasProblem !== hadProblem) element.open = hadProblem = hasProblem; // otherwise the user's choice stays
  };
  const redraw = () => unlessPressed(element, draw);
  const take = (latest) => ([answer, asOf] = [latest, Date.now() - 1000 * latest.AgeSeconds]);
  element.open = false;
  redraw();
  onOutage(redraw, signal);
  repeat("/v1/coordd/status", take, (_, error) => ((hasFailed = Boolean(error)), redraw()), signal, MIN_EVERY_MS, SLOWDOWN, MAX_EVERY_MS);
}
