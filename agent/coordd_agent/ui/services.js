import { follow, get, onOutage, repeat } from "./reads.js";
import { SERVERS_LABEL, SERVERS_PATH, SERVERS_SERVICE, areServers, checkName, instanceNamer, isServer, serverStatus } from "./consul.js";
import { badge, command, copyable, facts, h, link, ofInstance, reasonOf, since, sinceOf, statusOf, withReason } from "./dom.js";
import { drainButton, drainReason, isDrained, isRecord } from "./drains.js";
import { List, Rows, worstFirst } from "./list.js";

const RESTARTS_EVERY_MS = 10_000; // polled, because a blocking query would read all passing checks after every change
const RESTARTS_SLOWDOWN = 50; // in a large catalog, a tab uses at most 2 % of the agent's time
const TICKET = "_restart:";
/** The colour of each phase of a restart, worst first. */
const PHASES = new Map([["failed", "critical"], ["running", "maintenance"], ["waiting", "maintenance"]]);

/** `coordctl services restart` publishes a ticket: a passing node check whose notes begin with the restart's phase. */
const phaseOf = (check) => !check.ServiceID && check.CheckID.startsWith(TICKET) && [...PHASES.keys()].find((phase) => check.Notes?.startsWith(phase));

/** Omit the tickets of restarts and the records of drains, which only have the form of checks. */
export const healthChecks = (checks) => checks.filter((check) => !phaseOf(check) && !isRecord(check));

/** Return a list of restarts. Its `show` takes any checks, and lists the tickets among them. */
export function restartList() {
  const element = h("ul", { class: "restarts", "aria-label": "Restarts" });
  const item = (ticket) => {
    const [phase, name] = [phaseOf(ticket), ticket.CheckID.slice(TICKET.length)];
    const about = [badge(PHASES.get(phase), `Restart ${phase}:`), " ", link(name, "services", name), " on ", link(ticket.Node, "nodes", ticket.Node)];
    return h("li", {}, withReason(about, ticket.Output));
  };
  let shown;
  const show = (checks) => {
    // Each instance on a node repeats the node's checks.
    const tickets = [...new Map(checks.filter(phaseOf).map((check) => [`${check.Node}/${check.CheckID}`, check])).values()];
    const state = JSON.stringify(tickets.map(({ Node, CheckID, Notes, Output }) => [Node, CheckID, Notes, Output]));
    if (state === shown) return; // keep the focus and the selection
    shown = state;
    element.replaceChildren(...[...PHASES.keys()].flatMap((phase) => tickets.filter((ticket) => phaseOf(ticket) === phase)).map(item));
  };
  return { element, show };
}

/**
 * Return a function that gives a service's status from a response of `/v1/coordd/troubles`, or from null before the first one. That a
 * service has no trouble proves nothing if the token may not see all nodes. Its second argument says that the service stands for the servers.
 */
export function serviceStatuses(troubles) {
  const known = new Map(troubles?.Services.map(({ Name, Status }) => [Name, Status]));
  return (name, isOfServers) => {
    const status = known.get(name) ?? (troubles?.SeesAllNodes ? "passing" : "unknown");
    return isOfServers ? serverStatus(status) : status;
  };
}

export function services(main, _, report, signal) {
  let found = null;
  let troubles = null;
  let hasServers = null; // whether the service `consul` stands for the servers
  let tickets = [];
  const restarts = restartList();
  const list = new List({
    columns: ["Service", "Status", "Tags"],
    sorts: { Service: ({ label }) => label, Tags: ({ tags }) => tags.join() },
    id: (one) => one.name,
    row: ({ name, label, status, tags, reason, serving, instances, from }) => [
      withReason(link(label, "services", name), reason),
      [badge(status, instances > 1 ? `${serving} of ${instances} up` : status), since(from)],
      tags.join(", "),
    ],
    words: ({ name, label, tags }) => [name, label, ...tags].join(" "),
    empty: "There are no services, or none that this token may see.",
  });
  const partial = h("p", { class: "facts", hidden: true }, "This token may not read all nodes, so the health of their instances is unknown.");
  const next = h("p", { hidden: true }, "Register a service of your own: ", command("coordctl services register web --port 8080"));
  main.append(h("h1", {}, "Services"), partial, restarts.element, list.element, next);
  const draw = () => {
    if (!found || !troubles || hasServers === null) return;
    const known = new Map(troubles.Services.map((one) => [one.Name, one]));
    const statusFor = serviceStatuses(troubles);
    const items = found.map(([name, tags]) => {
      const one = known.get(name);
      const label = name === SERVERS_SERVICE && hasServers ? SERVERS_LABEL : name;
      return { name, label, tags, status: statusFor(name, label !== name), reason: one?.Reason, serving: one?.Serving, instances: one?.Instances, from: one?.Since };
    });
    list.show(items.sort((one, other) => (one.label < other.label ? -1 : 1)));
    next.hidden = items.some(({ name, label }) => name === label);
    restarts.show(tickets);
    partial.hidden = troubles.SeesAllNodes || !items.length;
  };
  // The instances are read after each change, which costs less than polling them.
  const take = async (names) => {
    const latest = (found = Object.entries(names ?? {}));
    draw();
    const isOfServers = await get(`${SERVERS_PATH}?stale`).then(areServers, () => hasServers ?? false);
    if (found === latest || hasServers === null) hasServers = isOfServers;
    draw();
  };
  follow("/v1/catalog/services", take, report, signal);
  follow("/v1/coordd/troubles", (all) => ((troubles = all), draw()), report, signal);
  onOutage(draw, signal);
  const filter = encodeURIComponent(`"${TICKET}" in CheckID`);
  repeat(`/v1/health/state/passing?stale&filter=${filter}`, (all) => ((tickets = all), draw()), () => {}, signal, RESTARTS_EVERY_MS, RESTARTS_SLOWDOWN);
}

const MONITORS = "/v1/health/service/consul-esm?passing&stale";
const MONITORS_EVERY_MS = 10_000;

/** Agents never publish the targets of their checks, so a definition with a target was written for a monitor such as consul-esm. */
const needsMonitor = ({ Definition }) => ["HTTP", "TCP", "UDP", "GRPC", "H2PING"].some((target) => Definition?.[target]);

const unmonitoredNote = (check) => check?.isUnmonitored && `No agent runs the check ${check.CheckID}, so it stays ${check.Status} unless another program updates it.`;

export const checkRows = () =>
  new Rows({
    columns: ["Check", "Status", "Output"],
    id: (check) => `${check.Node}/${check.CheckID}`,
    row: (check) => [withReason(checkName(check), unmonitoredNote(check)), [badge(check.status), since(check.Since)], h("pre", {}, [check.Notes, check.Output].filter(Boolean).join("\n"))],
  });

export const outputNote = () => h("p", { class: "facts" }, "While a check keeps its status, its output can be out of date: by default, up to five minutes.");

/** Checks for `checkRows`, failing ones first. */
export const ordered = (checks) => worstFirst(checks.map((check) => ({ ...check, status: statusOf([check]) })));

const HAVE_COLUMNS = ["ID", "Service", "Address", "Port", "Ports", "Tags", "CreateIndex", "ModifyIndex"];

const hostDrainNote = (checks) => isDrained(checks, "") && ["The whole host is drained", drainReason(checks, "")].filter(Boolean).join(": ");

const isUsual = (name, value) => name === "Weights" && value.Passing === 1 && value.Warning === 1;

/** Instances with their name, node and checks. `column`: what `of` says of each, beside what is the same in all lists of them. */
export const instances = (column, of, empty, signal) =>
  new List({
    columns: ["Instance", "Status", column, "Address", "Tags", "Action"],
    sorts: { Instance: ({ name }) => name, [column]: (one) => of(one).textContent, Address: ({ Node, Service }) => address(Service.Address || Node.Address, Service.Port) },
    // Servers that share a node also share their id, and differ only in the port.
    id: ({ Node, Service }) => `${Node.Node}/${Service.ID}${Service.ID === SERVERS_SERVICE ? `:${Service.Port}` : ""}`,
    row: ({ name, Node, Service, Checks, status, ...more }) => [
      withReason(name, hostDrainNote(Checks) || reasonOf(Checks) || unmonitoredNote(Checks.find((check) => check.isUnmonitored))),
      [badge(status), since(sinceOf(ofInstance(Checks), status))],
      of({ Node, Service, ...more }),
      withReason(copyable(address(Service.Address || Node.Address, Service.Port)), namedPorts(Service)),
      (Service.Tags ?? []).join(", "),
      isServer(Service) ? "" : drainButton(Node.Node, Service.ID, drainReason(Checks, Service.ID), signal),
    ],
    more: ({ Service, Checks }) => {
      const checks = checkRows();
      checks.show(ordered(healthChecks(Checks)));
      const others = Object.fromEntries(Object.entries(Service).filter(([name, value]) => !HAVE_COLUMNS.includes(name) && !isUsual(name, value)));
      const role = Service.Meta?.non_voter === "true" ? "Non-voting server" : "Voting server";
      return [h("p", { class: "facts" }, isServer(Service) ? role : facts(others)), healthChecks(Checks).length ? checks.element : "No checks."];
    },
    words: ({ name, Node, Service }) => [name, Service.ID, Service.Service, isServer(Service) ? SERVERS_LABEL : "", Node.Node, Service.Address || Node.Address, ...(Service.Tags ?? [])].join(" "),
    empty,
  });

/** "http 8080 (default), metrics 9090" */
const namedPorts = ({ Ports }) => (Ports ?? []).map(({ Name, Port, Default }) => `${Name} ${Port}${Default ? " (default)" : ""}`).join(", ");

function address(host, port) {
  if (!port) return host;
  return host.includes(":") ? `[${host}]:${port}` : `${host}:${port}`;
}

/** Includes the status, so that the previous status's time is never shown next to a new one. */
const timeKey = ({ Node, CheckID, Status }) => [Node, CheckID, Status].join("/");

/** Follow what has checks, each with the time since when it has its status. These times are asked for after each change: that costs
 * less than polling them. A check that needs a monitor gets `isUnmonitored` while no passing
 * monitor is visible. */
export function followWithTimes(path, which, show, report, signal) {
  let found = null;
  let times = new Map();
  let pollsMonitors = false;
  let lacksMonitor = false;
  const timed = (check) => ({ ...check, Since: times.get(timeKey(check)), isUnmonitored: lacksMonitor && needsMonitor(check) });
  const draw = () => found && show(found.map((one) => (one.Checks ? { ...one, Checks: one.Checks.map(timed) } : timed(one))));
  const take = async (all) => {
    found = all ?? [];
    draw();
    if (!pollsMonitors && found.flatMap((one) => one.Checks ?? one).some(needsMonitor)) {
      pollsMonitors = true;
      repeat(MONITORS, (monitors) => ((lacksMonitor = !monitors?.length), draw()), () => {}, signal, MONITORS_EVERY_MS);
    }
    const known = await get(`/v1/coordd/checks?${which}&stale`).catch(() => null);
    if (!known || signal.aborted || found !== all) return;
    times = new Map(known.map((one) => [timeKey(one), one.Since]));
    draw();
  };
  follow(path, take, report, signal);
}

export const timelineLink = (kind, name) => h("a", { href: `#/timeline?${new URLSearchParams({ [kind]: name })}` }, "Show timeline");

/**
 * A link to the dashboard in the agent's settings, if any. The service name is escaped so that it can't alter the
 * URL.
 */
async function dashboard(name) {
  const { DashboardURL, Datacenter } = await get("/ui/settings.json");
  const known = { "Service.Name": name, "Service.Namespace": "default", "Service.Partition": "default", Datacenter };
  const filled = DashboardURL.replace(/\{\{(.*?)\}\}/g, (_, part) => encodeURIComponent(known[part.trim()] ?? ""));
  if (!URL.canParse(filled) || !["http:", "https:"].includes(new URL(filled).protocol)) return "";
  return h("a", { href: filled, target: "_blank", rel: "noopener noreferrer" }, "Dashboard ↗");
}

export function service(main, [name], report, signal, setTitle) {
  const list = instances("Node", ({ Node }) => link(Node.Node, "nodes", Node.Node), "This service has no instances, or none that this token may see.", signal);
  const heading = h("span", {}, name);
  const toTimeline = timelineLink("service", name);
  const toServers = h("a", { href: "#/servers", hidden: true }, "Show servers");
  const beside = h("p", { class: "line" }, toTimeline, toServers);
  const restarts = restartList();
  main.append(h("h1", {}, link("Services", "services"), " / ", heading), beside, restarts.element, list.element, outputNote());
  dashboard(name).then((found) => beside.append(found), () => {});
  let found = [];
  const withName = instanceNamer(() => show(found), signal);
  const show = (all) => {
    found = all;
    const hasServers = areServers(found);
    const label = hasServers ? SERVERS_LABEL : name;
    if (heading.textContent !== label) setTitle((heading.textContent = label));
    toTimeline.hidden = hasServers; // the timeline has the servers' events under no service
    toServers.hidden = !hasServers;
    list.show(found.map((one) => withName({ ...one, status: statusOf(ofInstance(one.Checks)) })));
    restarts.show(found.flatMap(({ Service, Checks }) => Checks.filter((check) => check.CheckID === TICKET + Service.Service.toLowerCase())));
  };
  followWithTimes(`/v1/health/service/${encodeURIComponent(name)}`, `service=${encodeURIComponent(name)}`, show, report, signal);
}
