// Access control: lists tokens, policies and roles, and explains why a token is allowed or denied.

import { create, edit, isBuiltin } from "./access_editor.js";
import { Settings } from "./address.js";
import { request, follow, get } from "./api.js";
import { propose } from "./dialog.js";
import { badge, command, facts, h, link, withReason } from "./dom.js";
import { List } from "./list.js";

/** Keyed by the name in Consul's paths: the title, the listing, and how to look up one item. */
const KINDS = {
  token: { title: "Tokens", all: "/v1/acl/tokens", one: "/v1/acl/token/", nameOf: (one) => one.AccessorID, empty: "There are no tokens." },
  policy: { title: "Policies", all: "/v1/acl/policies", one: "/v1/acl/policy/name/", nameOf: (one) => one.Name, empty: "There are no policies. A policy defines what a token may do." },
  role: { title: "Roles", all: "/v1/acl/roles", one: "/v1/acl/role/name/", nameOf: (one) => one.Name, empty: "There are no roles. A role grants a set of policies to many tokens." },
};

const named = (links) => (links ?? []).map((one) => one.Name);
const linked = (kind, names) => names.map((name, place) => [place ? ", " : "", link(name, "access", kind, name)]);
const listed = (kind, one) => link(one.Description && kind === "token" ? one.Description : KINDS[kind].nameOf(one), "access", kind, KINDS[kind].nameOf(one));

export function access(main, [kind, ...name], report, signal) {
  const reportUnlessDisabled = (path, error) => (error?.message.startsWith("ACL support disabled") ? main.replaceChildren(...off()) : report(path, error));
  if (KINDS[kind] && name.length) return single(main, kind, name.join("/"), reportUnlessDisabled, signal);
  main.append(h("h1", {}, "Access"));
  const lists = Object.entries(KINDS).map(([kind, { title, all, nameOf, empty }]) => {
    const list = new List({
      name: kind,
      labelled: true,
      columns: kind === "token" ? ["Token", "Policies", "Roles", "Expires"] : [title.replace(/ies$/, "y").replace(/s$/, ""), kind === "role" ? "Policies" : "Description"],
      id: nameOf,
      row: (one) => [
        withReason(listed(kind, one), kind === "token" && one.Description ? one.AccessorID : ""),
        kind === "policy" ? one.Description : linked("policy", named(one.Policies)),
        ...(kind === "token" ? [linked("role", named(one.Roles)), one.ExpirationTime ? new Date(one.ExpirationTime).toLocaleString() : ""] : []),
      ],
      words: (one) => [nameOf(one), one.Description, ...named(one.Policies), ...named(one.Roles)].join(" "),
      empty,
    });
    const add = h("button", { type: "button", onclick: () => create(kind, report, signal) }, `New ${kind}…`);
    follow(all, (found) => list.show(found ?? []), reportUnlessDisabled, signal);
    return [h("div", { class: "line" }, h("h2", {}, title), add), list.element];
  });
  main.append(...lists.flat());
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
  main.append(h("p", { class: "line" }, change, remove));
  follow(path, show, report, signal);

  function show(found) {
    change.hidden = remove.hidden = !found || (kind === "policy" && isBuiltin(found));
    if (!found) return about.replaceChildren(h("p", { class: "empty" }, "Not found, or this token may not see it."));
    const id = kind === "token" ? nameOf(found) : found.ID;
    const saved = (item) => {
      if (nameOf(item) !== nameOf(found)) location.hash = `#/access/${kind}/${encodeURIComponent(nameOf(item))}`;
    };
    change.onclick = () => edit(kind, id, saved, report, signal);
    const act = async () => {
      await request(`/v1/acl/${kind}/${encodeURIComponent(id)}`, { method: "DELETE" });
      location.hash = "#/access";
    };
    const what = kind === "token" ? "Clients that use it lose access." : "Tokens linked to it lose its permissions.";
    remove.onclick = () => propose({ text: `This deletes the ${kind} ${name}. ${what}`, action: "Delete it", danger: true, act, signal });
    const { ExpirationTime, Datacenters, ServiceIdentities, NodeIdentities, TemplatedPolicies } = found;
    about.replaceChildren(
      h("p", {}, found.Description),
      h("p", { class: "facts" }, [ExpirationTime && `Expires ${new Date(ExpirationTime).toLocaleString()}`, facts({ Datacenters, ServiceIdentities, NodeIdentities, TemplatedPolicies })].filter(Boolean).join(" · ")),
      found.Policies ? h("p", {}, "Policies: ", linked("policy", named(found.Policies))) : "",
      found.Roles ? h("p", {}, "Roles: ", linked("role", named(found.Roles))) : "",
      found.Rules ? h("pre", { class: "panel", tabindex: "0", role: "region", "aria-label": "Rules" }, found.Rules) : "",
    );
  }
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
