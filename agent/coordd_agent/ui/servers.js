import { repeat } from "./reads.js";
import { badge, copyable, fixed, h, withReason } from "./dom.js";
import { Rows } from "./list.js";
import { plot } from "./plot.js";

const EVERY_MS = 2_000;
const DATACENTERS_EVERY_MS = 5_000;

export function servers(main, _, report, signal) {
  const rows = new Rows({
    labelled: true,
    columns: ["Server", "State", "Role", "Address", "Zone", "Last entry", "Behind by", "Last contact", "Version"],
    id: (one) => one.name,
    row: (one) => [one.name, badge(one.status, one.state), fixed(one.role), copyable(one.address), one.zone, fixed(one.match), fixed(one.behind), fixed(one.heard), fixed(one.version)],
  });
  const tolerance = h("p", { class: "facts loading" }, "Loading…");
  const advice = h("ul", { class: "advice" });
  const plots = h("section", { class: "plots" });
  main.append(h("h1", {}, "Servers"), tolerance, advice, rows.element, datacenterSection(report, signal), plots);
  const take = ({ Servers, Leader, FailureTolerance, Advice, History }) => {
    tolerance.className = FailureTolerance ? "facts" : "warning";
    const newest = Math.max(...Servers.map((one) => one.Match ?? 0));
    rows.show(Servers.map((one) => described(one, newest)));
    tolerance.textContent = Leader.term && Servers.some((one) => "Healthy" in one) ? tolerated(FailureTolerance, Servers.filter((one) => one.Voter).length) : "";
    advice.replaceChildren(...Advice.map((text) => h("li", {}, text)));
    if (History.length) plots.replaceChildren(...drawn(History)); // without a leader the last ones stay
  };
  repeat("/v1/coordd/servers", take, report, signal, EVERY_MS);
}

/** Joined datacenters, Raft groups and their mirrors. Empty for a standalone cluster. */
function datacenterSection(report, signal) {
  const joined = new Rows({
    labelled: true,
    columns: ["Datacenter", "State", "Round trip", "Last contact"],
    id: (one) => one.name,
    row: (one) => [withReason(one.name, one.reason), badge(one.reached ? "passing" : "critical", one.reached ? "reachable" : "unreachable"), fixed(one.trip), fixed(one.heard)],
  });
  const mirrors = new Rows({
    labelled: true,
    columns: ["Mirrored keys", "State", "Written in", "Last contact"],
    id: (one) => one.prefix,
    row: (one) => [one.prefix || "all keys", badge(one.fails ? "critical" : "passing", one.state), one.written, fixed(one.heard)],
  });
  const section = h("section", { hidden: true }, h("h2", {}, "Joined datacenters"), joined.element, mirrors.element);
  const take = ({ Datacenters, Copies }) => {
    section.hidden = !Datacenters.length;
    joined.show(Datacenters.map((one) => ({ name: one.Name, reason: one.Fault || (one.Group ? "Raft group" : ""), reached: one.Reached, trip: one.RoundTripMs == null ? "" : `${one.RoundTripMs.toLocaleString()} ms`, heard: ago(one.ContactMs) })));
    mirrors.show(Copies.map((one) => ({ prefix: one.Prefix, state: one.State, fails: one.Fails, written: one.InCharge ? `here, for ${one.Datacenter}` : one.Datacenter, heard: ago(one.ContactMs) })));
  };
  repeat("/v1/coordd/datacenters?stale", take, report, signal, DATACENTERS_EVERY_MS);
  return section;
}

const ago = (ms) => (ms < 0 ? "never" : ms < 1000 ? "just now" : `${Math.round(ms / 1000).toLocaleString()} s ago`);

function tolerated(voters, all) {
  if (all === 1) return "Single server: no fault tolerance.";
  if (!voters) return "If one more voter fails, nothing can be written.";
  return `The cluster stays available if ${voters === 1 ? "one more voter fails" : `${voters} more voters fail`}.`;
}

function described(one, newest) {
  const heard = one.ContactMs == null ? "" : ago(one.ContactMs);
  // A leader that was just elected does not know the servers' health yet.
  const status = one.DiskFull || one.Healthy === false ? "critical" : one.Healthy ? "passing" : "unknown";
  return {
    name: one.Name,
    status,
    state: one.DiskFull ? "disk full" : one.Healthy ? "healthy" : status === "unknown" ? status : one.ContactMs == null ? "missing" : "unhealthy",
    role: one.Leader ? "leader" : one.Voter ? "voter" : one.Standby ? "standby" : "learner",
    address: one.Address,
    zone: one.Zone ?? "",
    match: one.Match ? one.Match.toLocaleString() : "", // 0 means that the leader does not know
    behind: one.Match ? Math.max(0, newest - one.Match).toLocaleString() : "",
    heard: one.Leader ? "" : heard,
    version: one.Version ?? "",
  };
}

/** The leader's samples of the last few minutes, with the writes and elections between samples. */
function drawn(history) {
  const steps = history.slice(1).map((one, place) => [history[place], one]);
  const points = (value) => steps.map(([before, one]) => [one.AgeMs, value(one, before)]);
  const written = (one, before) => Math.max(0, one.LastIndex - before.LastIndex);
  // Without writes the times are still those of the last ones.
  const time = (name) => points((one, before) => (written(one, before) && one[name] ? one[name] : null));
  return [
    plot("Writes per second", "", points((one, before) => (1000 * written(one, before)) / Math.max(1, before.AgeMs - one.AgeMs))),
    plot("Write latency, p50 / p99", " ms", time("WriteP50Ms"), time("WriteP99Ms")),
    plot("Elections", "", points((one, before) => one.Term - before.Term)),
  ];
}
