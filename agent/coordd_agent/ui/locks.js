import { isDenied, write } from "./api.js";
import { follow } from "./reads.js";
import { labelled, propose } from "./dialog.js";
import { command, fixed, h, link, withReason } from "./dom.js";
import { List } from "./list.js";

export function locks(main, _, report, signal) {
  let held = null;
  let mayRelease = true;
  let sessions = new Map();
  const who = (id) => [sessions.get(id), id].filter(Boolean).join(" · ");
  const locks = new List({
    labelled: true,
    columns: ["Lock", "Held by", "Waiting", "Action"],
    sorts: { Lock: (one) => one.name, "Held by": (one) => one.holder, Waiting: (one) => one.waiters.length },
    id: (one) => `${one.name}${one.key ? " (key)" : ""}`,
    row: (one) => [one.key ? withReason(link(one.name, "keys", ...one.name.split("/")), one.holder ? "a key" : "a request for a slot of a semaphore") : one.name, withReason(one.holder || "nobody", one.purpose), one.waiters.length ? h("ol", {}, one.waiters.map((name) => h("li", {}, name))) : "nobody", one.holder && one.mayRelease ? h("button", { type: "button", onclick: () => free(one) }, "Release…") : ""],
    words: (one) => [one.name, one.holder, one.purpose, ...one.waiters].join(" "),
    empty: ["Nobody holds a lock or waits for one, or this token may not see it. Hold one while a command runs: ", command("coordctl lock NAME COMMAND")],
  });
  const living = new List({
    name: "sessions",
    labelled: true,
    columns: ["Session", "ID", "Node", "TTL", "On invalidation"],
    sorts: { Session: (one) => one.Name, ID: (one) => one.ID, Node: (one) => one.Node, TTL: (one) => one.TTL },
    id: (one) => one.ID,
    row: (one) => [one.Name || "unnamed", one.ID, one.Node ? link(one.Node, "nodes", one.Node) : "", fixed(one.TTL), one.Behavior === "delete" ? "keys are deleted" : "keys are released"],
    words: (one) => [one.ID, one.Name, one.Node].join(" "),
    empty: "There are no sessions, or none that this token may see.",
  });
  const done = h("p", { role: "status" });
  main.append(h("h1", {}, "Locks"), done, locks.element, h("h2", {}, "Sessions"), living.element);
  /** Release the lock from its current holder only, never from a later one. */
  function free({ name, key }) {
    const { Holder, Token } = held.find((one) => one.Name === name && one.Key === key) ?? {};
    done.textContent = Holder ? "" : `${name} has been released.`;
    if (!Holder) return;
    const reason = h("input", { required: true, maxlength: 256, autocomplete: "off" });
    const act = async () => {
      const holder = key ? { Session: Holder } : { Token }; // a key has no fencing token
      const isReleased = await write("PUT", "/v1/coordd/locks/release", JSON.stringify({ Name: name, Key: key, Reason: reason.value, ...holder }));
      done.textContent = isReleased ? `${name} was taken from its holder.` : `${name} has been released or has a new holder. Check again.`;
    };
    const effect = key
      ? "This destroys the holder's session, and releases all its locks."
      : "The holder's further writes under the lock are rejected. The next waiter gets the lock once the holder has stopped.";
    const text = `This takes the lock ${name} from its holder: ${who(Holder)}. ${effect}`;
    propose({ text, fields: [labelled("Reason (sent to the holder)", reason)], action: "Release the lock", danger: true, act, signal });
  }
  const draw = () => held && locks.show(held.map((one) => ({ name: one.Name, key: one.Key, holder: who(one.Holder), purpose: one.Purpose ?? "", waiters: one.Waiters.map(who), mayRelease })));
  const takeSessions = (found) => {
    sessions = new Map((found ?? []).map((one) => [one.ID, one.Name]));
    living.show(found ?? []);
    draw();
  };
  const takeLocks = (found) => {
    held = found ?? [];
    draw();
  };
  isDenied("operator", "write").then((denied) => ((mayRelease = !denied), draw()));
  follow("/v1/coordd/locks", takeLocks, report, signal);
  follow("/v1/session/list", takeSessions, report, signal);
}
