// Access control: lists tokens, policies and roles, and explains why a token is allowed or denied.

import { bindingRules, create, edit, ignoredRules, isBuiltin } from "./access_editor.js";
import { Settings } from "./address.js";
import { isDenied, request, write } from "./api.js";
import { follow, get } from "./reads.js";
import { load, propose } from "./dialog.js";
import { badge, command, h, link, withReason } from "./dom.js";
import { List } from "./list.js";

const MAX_NAMED = 10;

/** Keyed by the name in Consul's paths: the title, the listing, and how to look up one item. */
const KINDS = {
  token: { title: "Tokens", all: "/v1/acl/tokens?agents", one: "/v1/acl/token/", nameOf: (one) => one.AccessorID, empty: "There are no tokens." },
  policy: { title: "Policies", all: "/v1/acl/policies", one: "/v1/acl/policy/name/", nameOf: (one) => one.Name, empty: "There are no policies. A policy defines what a token may do." },
  role: { title: "Roles", all: "/v1/acl/roles", one: "/v1/acl/role/name/", nameOf: (one) => one.Name, empty: "There are no roles. A role grants a set of policies to many tokens." },
};

const named = (links) => (links ?? []).map((one) => one.Name);
const linked = (kind, names) => names.map((name, place) => [place ? ", " : "", link(name, "access", kind, name)]);
const field = (label, value) => h("p", {}, h("span", { class: "facts" }, `${label}: `), value);
const listed = (kind, one) => link(one.Description && kind === "token" ? one.Description : KINDS[kind].nameOf(one), "access", kind, KINDS[kind].nameOf(one));

/** The identities and templated policies of a token or role, such as "service:web (dc1, dc2), builtin/dns". */
function identities({ ServiceIdentities = [], NodeIdentities = [], TemplatedPolicies = [] }) {
  const format = (type, name, datacenters) => `${type}${name ? `:${name}` : ""}${datacenters ? ` (${datacenters})` : ""}`;
  return [
    ...ServiceIdentities.map(({ ServiceName, Datacenters }) => format("service", ServiceName, Datacenters?.join(", "))),
    ...NodeIdentities.map(({ NodeName, Datacenter }) => format("node", NodeName, Datacenter)),
    ...TemplatedPolicies.map(({ TemplateName, TemplateVariables, Datacenters }) => format(TemplateName, TemplateVariables?.name, Datacenters?.join(", "))),
  ].join(", ");
}

export function access(main, [kind, ...name], report, signal) {
  const reportUnlessDisabled = (path, error) => (error?.message.startsWith("ACL support disabled") ? main.replaceChildren(...off()) : report(path, error));
  if (KINDS[kind] && name.length) return single(main, kind, name.join("/"), reportUnlessDisabled, signal);
  main.append(h("h1", {}, "Access"));
  const lists = Object.entries(KINDS).map(([kind, { title, all, nameOf, empty }]) => {
    const list = new List({
      name: kind,
      labelled: true,
      columns: { token: ["Token", "Policies", "Identities", "Roles", "Expires"], policy: ["Policy", "Description"], role: ["Role", "Policies", "Identities"] }[kind],
      id: nameOf,
      row: (one) => [
        withReason(listed(kind, one), kind === "token" && one.Description ? one.AccessorID : ""),
        ...(kind === "policy" ? [one.Description] : [linked("policy", named(one.Policies)), identities(one)]),
        ...(kind === "token" ? [linked("role", named(one.Roles)), one.ExpirationTime ? new Date(one.ExpirationTime).toLocaleString() : ""] : []),
      ],
      words: (one) => [nameOf(one), one.Description, ...named(one.Policies), ...named(one.Roles), identities(one)].join(" "),
      empty,
    });
    const add = h("button", { type: "button", onclick: () => create(kind, report, signal) }, `New ${kind}…`);
    follow(all, (found) => list.show(found ?? []), reportUnlessDisabled, signal);
    return [h("div", { class: "line" }, h("h2", {}, title), add), list.element];
  });
  main.append(...lists.flat());
  isDenied("acl", "write").then((denied) => denied && lists.forEach(([heading]) => heading.querySelector("button").remove()));
}

/** The order matters: without the first command, the second one locks out every program at once. */
const off = () => [
  h("h1", {}, "Access"),
  h("p", {}, "Access control is off: every request is allowed. To enable it without breaking existing clients:"),
  h(
    "ol",
    {},
    h("li", {}, command("coordctl acl default allow"), " Requests that match no rule stay allowed."),
    h("li", {}, command("coordctl acl bootstrap"), " This prints the first management token. Use it to create other tokens."),
    h("li", {}, "Give each program and agent a token. Then deny the rest: ", command("coordctl acl default deny")),
  ),
];

function single(main, kind, name, report, signal) {
  const { title, one, nameOf } = KINDS[kind];
  const path = `${one}${encodeURIComponent(name)}`;
  const about = h("section", {});
  const change = h("button", { type: "button", hidden: true }, "Edit…");
  const remove = h("button", { type: "button", class: "danger", hidden: true }, "Delete…");
  main.append(h("h1", {}, link("Access", "access"), ` / ${title} / `, name), about);
  if (kind === "token") main.append(why(name, report));
  const actions = h("p", { class: "line" }, change, remove);
  main.append(actions);
  isDenied("acl", "write").then((denied) => denied && actions.remove());
  follow(path, show, report, signal);

  function show(found) {
    change.hidden = remove.hidden = !found || (kind === "policy" && isBuiltin(found));
    if (!found) return about.replaceChildren(h("p", { class: "empty" }, "Not found, or this token may not see it."));
    const id = kind === "token" ? nameOf(found) : found.ID;
    const saved = (item) => {
      if (nameOf(item) !== nameOf(found)) location.hash = `#/access/${kind}/${encodeURIComponent(nameOf(item))}`;
    };
    change.onclick = () => edit(kind, id, saved, report, signal);
    const confirm = (dialog) => {
      const act = async () => {
        await write("DELETE", `/v1/acl/${kind}/${encodeURIComponent(id)}`);
        location.hash = "#/access";
      };
      propose({ ...dialog, danger: true, act, signal });
    };
    remove.onclick = () => load(() => deletion(kind, found), confirm, report, signal);
    const { ExpirationTime, Datacenters } = found;
    const warning = h("p", { class: "warning", role: "status" });
    if (found.Rules) {
      ignoredRules(found.Rules)
        .catch((error) => `The rules could not be validated: ${error.message}`)
        .then((message) => (warning.textContent = message));
    }
    about.replaceChildren(
      h("p", {}, found.Description),
      ExpirationTime ? field("Expires", new Date(ExpirationTime).toLocaleString()) : "",
      Datacenters ? field("Datacenters", Datacenters.join(", ")) : "",
      found.Policies ? field("Policies", linked("policy", named(found.Policies))) : "",
      found.Roles ? field("Roles", linked("role", named(found.Roles))) : "",
      identities(found) && field("Identities", identities(found)),
      warning,
      found.Rules ? h("pre", { class: "panel", tabindex: "0", role: "region", "aria-label": "Rules" }, found.Rules) : "",
    );
  }
}

/** Return the contents of the dialog that deletes an item, with the tokens and roles that this affects. */
async function deletion(kind, item) {
  const action = "Delete it";
  const self = await request("/v1/acl/token/self", {}, [403]);
  const own = self.ok ? (await self.json()).AccessorID : "";
  const label = (token) => token.Description || token.AccessorID;
  if (kind === "token") {
    if (item.AccessorID === own) return { text: `${label(item)} is your own token: this tab uses it. To delete it, switch to another token first.` };
    return { text: `This deletes the token ${label(item)}. Clients that use it lose access.`, action };
  }
  const [all, roles, logins] = await Promise.all([get(KINDS.token.all), kind === "policy" ? get(`/v1/acl/roles?policy=${encodeURIComponent(item.ID)}`) : [], bindingRules(kind, item.Name)]);
  const ids = new Set([item, ...roles].map(({ ID }) => ID));
  const tokens = all.filter(({ Policies = [], Roles = [] }) => [...Policies, ...Roles].some(({ ID }) => ids.has(ID)));
  const isOwn = (token) => token.AccessorID === own;
  const labels = [...tokens.filter(isOwn).map((token) => `${label(token)} (your token)`), ...tokens.filter((token) => !isOwn(token)).map(label)];
  return { text: `This deletes the ${kind} ${item.Name}.${tokens.length ? "" : " No token uses it."}`, details: [affected("token", labels), affected("role", named(roles)), affected("binding rule", logins)], action };
}

function affected(noun, names) {
  if (!names.length) return null;
  const shown = names.length > MAX_NAMED ? [...names.slice(0, MAX_NAMED), `and ${(names.length - MAX_NAMED).toLocaleString()} more`] : names;
  return h("div", {}, `Its rules stop applying to ${names.length.toLocaleString()} ${noun}${names.length === 1 ? "" : "s"}:`, h("ul", {}, shown.map((name) => h("li", {}, name))));
}

/** A permission check. Its inputs are part of the URL, so that it can be shared. */
function why(accessor, report) {
  const settings = new Settings();
  const verb = h("select", { "aria-label": "Access" }, ["read", "write"].map((one) => h("option", { selected: settings.get("access") === one }, one)));
  const resource = h("input", { required: true, "aria-label": "Resource", placeholder: "key:app/config", value: settings.get("on"), autocomplete: "off" });
  const answer = h("p", { role: "status" });
  const look = async () => {
    settings.set("access", verb.value);
    settings.set("on", resource.value);
    const query = new URLSearchParams({ accessor, resource: resource.value, access: verb.value });
    try {
      const { Allowed, Why } = await get(`/v1/coordd/why?${query}`);
      answer.replaceChildren(badge(Allowed ? "passing" : "critical", Allowed ? "Yes" : "No"), `: ${Why}`);
      report("why", null);
    } catch (error) {
      answer.textContent = error.message;
    }
  };
  if (resource.value) look();
  const form = h("form", { class: "line", onsubmit: (event) => (event.preventDefault(), look()) }, verb, resource, h("button", {}, "Check"));
  return h("section", {}, h("h2", {}, "Check a permission"), form, h("p", { class: "facts" }, "Such as key:app/config, service:web, node:n1 or operator."), answer);
}
