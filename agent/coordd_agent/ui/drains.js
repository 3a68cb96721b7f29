// Drains: maintenance that the servers keep for a host or one of its instances.

import { write } from "./api.js";
import { labelled, propose } from "./dialog.js";
import { badge, h, withReason } from "./dom.js";
import { get } from "./reads.js";

const RECORD = "_drain:";

/** A drain's record is a passing node check. Its id ends with the instance's id, unless the whole host is drained. */
export const isRecord = (check) => check.Type === "drain" && !check.ServiceID && check.CheckID.startsWith(RECORD);

/** Return the drain's reason, or undefined if there is no drain. `id` is an instance's id, or "" for the host. */
export const drainReason = (checks, id) => checks.find((check) => isRecord(check) && check.CheckID === RECORD + id)?.Notes;

export const isDrained = (checks, id) => drainReason(checks, id) !== undefined;

const subjectOf = (node, id) => (id ? `${id} on ${node}` : node);

const pathOf = (node, id, more) => `/v1/coordd/drain/${encodeURIComponent(node)}?${new URLSearchParams({ ...(id && { service: id }), ...more })}`;

function proposeDrain(node, id, signal) {
  const reason = h("input", { maxlength: 256, autocomplete: "off" });
  const effect = id ? "It keeps running. Services on that host that alias it stay in DNS." : "Its services keep running.";
  const text = `This takes ${subjectOf(node, id)} out of DNS until you end the drain. ${effect}`;
  const force = h("input", { type: "checkbox" });
  const forceText = h("span");
  const forceField = h("p", { hidden: true }, h("label", {}, force, forceText));
  let otherReason;
  /** Force replaces only the drain that the dialog names. */
  const offerForce = async () => {
    force.checked = false;
    otherReason = drainReason((await get(`/v1/health/node/${encodeURIComponent(node)}`).catch(() => null)) ?? [], id);
    forceText.textContent = ` Force: replace the drain ${otherReason ? `"${otherReason}"` : "that has no reason"}`;
    forceField.hidden = otherReason === undefined;
  };
  const act = async () => {
    try {
      await write("PUT", pathOf(node, id, { reason: reason.value, ...(force.checked && { replace: otherReason }) }));
    } catch (error) {
      if (error.status === 409) await offerForce();
      throw error;
    }
  };
  propose({ text, fields: [labelled("Reason", reason), forceField], action: id ? "Drain the instance" : "Drain the host", danger: true, act, signal });
}

/** End only the drain that the page shows: another one may have replaced it since. */
function proposeEnd(node, id, reason, signal) {
  const text = `This returns ${subjectOf(node, id)} to DNS, unless a check, maintenance or another drain keeps it out.`;
  propose({ text, action: "End the drain", act: () => write("DELETE", pathOf(node, id, { reason })), signal });
}

/** Return a button that begins the drain, or ends it if it has a `reason`, even an empty one. */
export function drainButton(node, id, reason, signal) {
  const drained = reason !== undefined;
  // A table's row keeps its first listener when it is redrawn, so the state is read from the element.
  const onclick = ({ currentTarget: { dataset } }) => ("drained" in dataset ? proposeEnd(node, id, dataset.reason ?? "", signal) : proposeDrain(node, id, signal));
  const text = drained ? "End drain" : id ? "Drain" : "Drain host";
  return h("button", { type: "button", "data-drained": drained, "data-reason": reason, "aria-label": `${text}: ${subjectOf(node, id)}`, onclick }, `${text}…`);
}

/** Return a list of a node's drains, including those whose instance is gone. Its `show` takes the node's checks. */
export function drainList(signal) {
  const element = h("ul", { class: "drains", "aria-label": "Drains" });
  const item = ([node, id, reason]) => h("li", { class: "line" }, h("span", {}, withReason([badge("maintenance", "Drained:"), " ", id || "the whole host"], reason)), drainButton(node, id, reason, signal));
  let shown;
  const show = (checks) => {
    const drains = checks.filter(isRecord).map(({ Node, CheckID, Notes }) => [Node, CheckID.slice(RECORD.length), Notes]);
    if (JSON.stringify(drains) === shown) return; // keep the focus
    shown = JSON.stringify(drains);
    if (element.contains(document.activeElement)) element.closest("main").focus({ preventScroll: true });
    element.replaceChildren(...drains.map(item));
  };
  return { element, show };
}
