import { follow, get } from "./reads.js";
import { SERVERS_LABEL, SERVERS_PATH, SERVERS_SERVICE, instanceNamer, isServer, ownMeta } from "./consul.js";
import { badge, copyable, facts, fields, fixed, h, link, ofInstance, reasonOf, since, sinceOf, statusOf, withReason } from "./dom.js";
import { drainButton, drainList, isDrained, isRecord } from "./drains.js";
import { List } from "./list.js";
import { checkRows, followWithTimes, healthChecks, instances, ordered, outputNote, restartList, timelineLink } from "./services.js";

/** Return a string that collates as the version does: 0.9.0, 0.10.0.dev0, 0.10.0rc1, 0.10.0. */
const versionOrder = (version) => version.replace(/^(\d+(?:\.\d+)*)(.*)/, (_, release, suffix) => `${release} ${suffix.replace(".dev", "0 ") || "z"}`);

export function nodes(main, _, report, signal) {
  let found = null;
  let troubles = null;
  let versions = null;
  const list = new List({
    columns: ["Node", "Status", "Address", "Version", "Meta"],
    sorts: { Node: (one) => one.Node, Address: (one) => one.Address, Version: (one) => versionOrder(one.version), Meta: (one) => facts(one.Meta) },
    id: (one) => one.Node,
    row: (one) => [withReason(link(one.Node, "nodes", one.Node), one.reason), [badge(one.status), since(one.from)], copyable(one.Address), fixed(one.version), facts(one.Meta)],
    words: (one) => [one.Node, one.Address, facts(one.Meta)].join(" "),
    empty: "There are no nodes, or none that this token may see. An agent registers the host on which it is started.",
  });
  main.append(h("h1", {}, "Nodes"), list.element);
  // A failing service check counts against the service, not the node.
  const draw = () => {
    if (!found || !troubles) return;
    const known = new Map(troubles.map((one) => [one.Name, one]));
    list.show(found.map((one) => ({ ...one, Meta: ownMeta(one.Meta, versions?.has(one.Node) ?? true), version: versions?.get(one.Node) ?? "", status: known.get(one.Node)?.Status ?? "passing", reason: known.get(one.Node)?.Reason, from: known.get(one.Node)?.Since })));
  };
  follow("/v1/catalog/nodes", (all) => ((found = all ?? []), draw()), report, signal);
  follow("/v1/coordd/agents", (all) => ((versions = new Map(all.map((one) => [one.Name, one.Version]))), draw()), report, signal);
  follow("/v1/coordd/troubles", (all) => ((troubles = all.Nodes), draw()), report, signal);
}

/** `version` is the version of the node's agent: "" if the node has none, and null while that is unknown. */
function header(node, checks, version) {
  return fields({
    Status: withReason([badge(statusOf(checks)), since(sinceOf(checks, statusOf(checks)))], reasonOf(checks)),
    Address: copyable(node.Address),
    Version: version,
    Locality: facts(node.Locality),
    Meta: facts(ownMeta(node.Meta, version !== "")),
  });
}

/** A registered service with the name `consul` takes the servers' place in the catalog. Only the view Servers lists them then. */
function serviceLink({ Service, isListed }) {
  if (!isServer(Service)) return link(Service.Service, "services", Service.Service);
  return isListed ? link(SERVERS_LABEL, "services", SERVERS_SERVICE) : link(SERVERS_LABEL, "servers");
}

export function node(main, [name], report, signal) {
  const about = h("div", {});
  const checks = checkRows();
  const services = instances("Service", serviceLink, "No service is registered on this node.", signal);
  const restarts = restartList();
  const drains = drainList(signal);
  const drain = h("span", { hidden: true });
  const parts = h("section", { hidden: true }, drains.element, checks.element, restarts.element, h("h2", {}, "Services"), services.element, outputNote());
  main.append(h("h1", {}, link("Nodes", "nodes"), " / ", name), about, h("p", { class: "line" }, timelineLink("node", name), drain), parts);
  let found = null;
  let states = null;
  let servers = null; // null until the node is known to have one
  let version = null;
  const withName = instanceNamer(() => draw(), signal);
  const draw = () => {
    parts.hidden = !found;
    drain.hidden = !found || !states || isDrained(states, "");
    if (!found || !states) return;
    const own = healthChecks(states).filter((check) => !check.ServiceID);
    const instance = (Service, among) => {
      const Checks = [...ofInstance(own), ...among.filter((check) => check.ServiceID === Service.ID || isRecord(check))];
      return withName({ Node: found.Node, Service, Checks, status: statusOf(Checks), isListed: Boolean(servers?.length) });
    };
    // The catalog lists only one of a node's servers, and the node's checks don't say which server they belong to.
    const rows = (Service) => (isServer(Service) && servers?.length ? servers.map((server) => instance(server.Service, server.Checks)) : instance(Service, states));
    about.replaceChildren(header(found.Node, own, version));
    checks.show(ordered(own));
    restarts.show(states);
    drains.show(states);
    services.show(Object.values(found.Services ?? {}).flatMap(rows));
  };
  const takeServers = (all) => {
    servers = all.filter(({ Node, Service }) => Node.Node === found?.Node.Node && isServer(Service));
    draw();
  };
  const path = encodeURIComponent(name);
  // The list of agents is long, so it is read only when this node changes.
  const readVersion = async () => {
    const agents = await get("/v1/coordd/agents?stale").catch(() => null);
    if (agents) version = agents.find(({ Name }) => Name === found?.Node.Node)?.Version ?? "";
    draw();
  };
  const takeNode = (one) => {
    if (one && one.Node.ModifyIndex !== found?.Node.ModifyIndex) readVersion();
    // The address may spell the name in another case than the catalog, whose spelling a drain needs.
    if (one && one.Node.Node !== found?.Node.Node) drain.replaceChildren(drainButton(one.Node.Node, "", undefined, signal));
    found = one;
    if (!one) about.replaceChildren(h("p", { class: "empty" }, "There is no such node, or this token may not see it."));
    if (!servers && Object.values(one?.Services ?? {}).some(isServer)) {
      servers = [];
      followWithTimes(SERVERS_PATH, `service=${SERVERS_SERVICE}`, takeServers, report, signal);
    }
    draw();
  };
  follow(`/v1/catalog/node/${path}`, takeNode, report, signal);
  followWithTimes(`/v1/health/node/${path}`, `node=${path}`, (all) => ((states = all), draw()), report, signal);
}
