import { areDenied, isDenied, write } from "./api.js";
import { follow } from "./reads.js";
import { labelled, propose } from "./dialog.js";
import { command, fixed, h, link, withReason } from "./dom.js";
import { List } from "./list.js";

/** Locks per authorization request. Each lock takes two of its 64 permissions. */
const BATCH = 32;
const idOf = (lock) => `${lock.Key}:${lock.Name}`;
/** The permissions with which a token without operator:write may release a lock. */
const toRelease = ({ Name, Key }) => [
  { Resource: Key ? "key" : "lock", Access: "write", Segment: Name },
  { Resource: "key", Access: "write", Segment: Key ? Name : `${Name}/.lock` },
];

export function locks(main, _, report, signal) {
  let held = null;
  /** Whether the token may release each listed lock, by `idOf`; null for an operator, who may release all. */
  let releasable = null;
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
  const draw = () => held && locks.show(held.map((one) => ({ name: one.Name, key: one.Key, holder: who(one.Holder), purpose: one.Purpose ?? "", waiters: one.Waiters.map(who), mayRelease: !releasable || releasable.get(idOf(one)) === true })));
  const takeSessions = (found) => {
    sessions = new Map((found ?? []).map((one) => [one.ID, one.Name]));
    living.show(found ?? []);
    draw();
  };
  const takeLocks = (found) => {
    held = found ?? [];
    draw();
    authorize();
  };
  let isAuthorizing = false;
  /** Look up the permissions for the locks that are new in the list. */
  async function authorize() {
    if (isAuthorizing || !releasable || !held) return;
    isAuthorizing = true;
    for (let batch; !signal.aborted && (batch = held.filter((lock) => !releasable.has(idOf(lock))).slice(0, BATCH)).length; ) {
      const denied = await areDenied(batch.flatMap(toRelease));
      batch.forEach((lock, index) => releasable.set(idOf(lock), !denied[2 * index] && !denied[2 * index + 1]));
    }
    releasable = new Map(held.map((lock) => [idOf(lock), releasable.get(idOf(lock))]));
    isAuthorizing = false;
    draw();
  }
  isDenied("operator", "write").then((denied) => denied && ((releasable = new Map()), draw(), authorize()));
  follow("/v1/coordd/locks", takeLocks, report, signal);
  follow("/v1/session/list", takeSessions, report, signal);
}
