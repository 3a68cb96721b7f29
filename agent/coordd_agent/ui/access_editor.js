// Dialogs that create and edit tokens, policies and roles.
//
// An update replaces the whole item. So an edit sends the item as it was read, with only the changed
// fields replaced, and only if its ModifyIndex is still the same (compare-and-swap).

import { request, token, write } from "./api.js";
import { get } from "./reads.js";
import { labelled, load, propose } from "./dialog.js";
import { difference, differenceView } from "./difference.js";
import { h } from "./dom.js";
import { milliseconds } from "./durations.js";

export const isBuiltin = (policy) => policy.ID.startsWith("00000000-0000-0000-0000-0000000000");

// A field edits the property `key` of an item. `show(value)` fills it in, `value()` reads it, and
// `format(value)` returns a value as text, for comparing. An optional `validate()` resolves to whether it may be saved.

function textField(key, title, input) {
  return { key, title, element: labelled(title, input), show: (value) => (input.value = value ?? ""), value: () => input.value, format: (value) => value ?? "" };
}

const line = (properties = {}) => h("input", { autocomplete: "off", ...properties });

/** Return a warning if these rules have unknown types, or else "". */
export async function ignoredRules(Rules) {
  const { Ignored } = await (await request("/v1/coordd/policy/validate", { method: "POST", body: JSON.stringify({ Rules }) })).json();
  return Ignored.length ? `Unknown rule types are ignored, and neither allow nor deny anything: ${Ignored.join(", ")}` : "";
}

/** Return a field whose new value needs a checkbox if `warningFor(value)` resolves to a message. */
function confirmedField(key, title, input, confirmation, warningFor) {
  const notice = h("div", { hidden: true });
  input.addEventListener("input", () => ((notice.hidden = true), notice.replaceChildren()));
  const field = textField(key, title, input);
  const validate = async () => {
    if (notice.querySelector(":checked")) return true;
    const warning = await warningFor(field.value());
    if (!warning) return true;
    notice.replaceChildren(h("p", { class: "warning", role: "alert" }, warning), h("label", {}, h("input", { type: "checkbox", required: true }), ` ${confirmation}`));
    notice.hidden = false;
    notice.scrollIntoView({ block: "nearest" });
    return false;
  };
  return { ...field, element: [field.element, notice], validate };
}

/** A policy's rules. Ignored ones need a confirmation. The agent refuses an unknown type that denies, even then. */
function rulesField(required) {
  const placeholder = 'key_prefix "app/" { policy = "write" }\nservice "web" { policy = "read" }';
  return confirmedField("Rules", "Rules", h("textarea", { rows: 8, spellcheck: "false", required, placeholder }), "Keep the ignored rules", ignoredRules);
}

/** Describe the binding rules that can give a login the role or policy with this name. A variable in a rule may stand for any text. */
export async function bindingRules(kind, name) {
  const binds = ({ BindType, BindName }) => BindType === kind && new RegExp(`^${BindName.split(/\$\{.*?\}/).map(RegExp.escape).join(".*")}$`, "i").test(name);
  const rules = (await get("/v1/acl/binding-rules")) ?? [];
  return rules.filter(binds).map(({ AuthMethod, Description, Selector }) => `${Description || Selector || "everyone"} (auth method ${AuthMethod})`);
}

/** The name of a role or policy. Binding rules refer to it by name, so a rename can lock people out. */
function nameField(kind) {
  let stored;
  const warningFor = async () => {
    const rules = stored ? await bindingRules(kind, stored) : [];
    return rules.length ? `Logins get this ${kind} by its name, ${stored}. After a rename they lose it, and may be refused: ${rules.join(", ")}.` : "";
  };
  const field = confirmedField("Name", "Name", line({ required: true }), `Rename it, and take the ${kind} from these logins`, warningFor);
  return { ...field, show: (name) => field.show((stored = name)) };
}

/** A token's lifetime. The API would take 0 for "never". */
function expiryField() {
  const input = line({ placeholder: "never" });
  const validate = () => {
    if (milliseconds(input.value) > 0) return true;
    throw new Error(`invalid expiry "${input.value}": expected a duration above 0, such as 30m, 8h or 30d. Leave it empty for a token that never expires.`);
  };
  return { ...textField("ExpirationTTL", "Expires after, such as 8h or 30d", input), value: () => input.value && `${milliseconds(input.value)}ms`, validate };
}

/** Checkboxes for links to policies or roles. Links go by ID, so they survive a concurrent rename. */
function linksField(key, offered) {
  const element = h("fieldset");
  let boxes = [];
  const show = (linked = []) => {
    const links = [...linked, ...offered.filter(({ ID }) => !linked.some((link) => link.ID === ID))];
    boxes = links.map(({ ID, Name }, place) => [{ ID, Name }, h("input", { type: "checkbox", value: Name, checked: place < linked.length })]);
    element.hidden = !links.length;
    element.replaceChildren(h("legend", {}, key), ...boxes.map(([{ Name }, box]) => h("label", {}, box, ` ${Name}`)));
  };
  const value = () => boxes.filter(([, box]) => box.checked).map(([link]) => link);
  return { key, title: key, element, show, value, format: (links = []) => links.map(({ Name }) => Name).join("\n") };
}

/** Identities as words NAME or NAME:DATACENTERS, as in Consul's command line. An unchanged word keeps its identity. */
function identitiesField(key, title, placeholder, toWord, fromWord) {
  const input = line({ placeholder, spellcheck: "false", autocapitalize: "none" });
  let shown = new Map();
  const show = (identities = []) => {
    shown = new Map(identities.map((identity) => [toWord(identity), identity]));
    input.value = [...shown.keys()].join(" ");
  };
  const value = () => (input.value.match(/\S+/g) ?? []).map((word) => shown.get(word) ?? fromWord(...word.split(/:(.*)/, 2)));
  return { key, title, element: labelled(`${title}, separated by spaces`, input), show, value, format: (identities = []) => identities.map(toWord).join("\n") };
}

const joined = (name, datacenters) => (datacenters ? `${name}:${datacenters}` : name);

const identityFields = (datacenter) => [
  identitiesField(
    "ServiceIdentities",
    "Service identities",
    "web db:dc1,dc2",
    ({ ServiceName, Datacenters = [] }) => joined(ServiceName, Datacenters.join(",")),
    (ServiceName, datacenters = "") => ({ ServiceName, Datacenters: datacenters.split(",").filter(Boolean) }),
  ),
  identitiesField(
    "NodeIdentities",
    "Node identities",
    "host1 host2:dc2",
    ({ NodeName, Datacenter }) => joined(NodeName, Datacenter),
    (NodeName, Datacenter) => ({ NodeName, Datacenter: Datacenter || datacenter }),
  ),
];

/** Return the fields for a kind of item, with the policies and roles that exist now. */
async function fieldsOf(kind, isNew = false) {
  const name = nameField(kind);
  const description = textField("Description", "Description", line({ required: isNew && kind === "token" }));
  if (kind === "policy") return [name, rulesField(isNew), description];
  const [policies, roles, datacenters] = await Promise.all([get("/v1/acl/policies"), kind === "token" ? get("/v1/acl/roles") : [], get("/v1/catalog/datacenters")]);
  const links = linksField("Policies", policies);
  return [...(kind === "token" ? [description, links, linksField("Roles", roles)] : [name, description, links]), ...identityFields(datacenters[0])];
}

/** The fields of a dialog, and the item that they were filled in from. */
class Form {
  constructor(fields, item) {
    this.fields = fields;
    this.initial = new Map();
    this.rebase(item);
  }

  /** Compare with what the field held at first, not with the item: an input drops line breaks, for example. */
  isChanged(field) {
    return this.initial.has(field) && this.initial.get(field) !== JSON.stringify(field.value());
  }

  /** Continue from another version of the item. The fields that the user has changed stay as they are. */
  rebase(item) {
    this.item = item;
    for (const field of this.fields) {
      if (this.isChanged(field)) {
        this.initial.set(field, null); // even a return to the old value now differs from the item
      } else {
        field.show(item[field.key]);
        this.initial.set(field, JSON.stringify(field.value()));
      }
    }
  }

  get changed() {
    return this.fields.filter((field) => this.isChanged(field));
  }

  async validate() {
    return (await Promise.all(this.changed.map((field) => field.validate?.() ?? true))).every(Boolean);
  }

  /** The request's body. A token keeps its secret and its expiry if they are omitted. */
  get body() {
    const changes = Object.fromEntries(this.changed.map((field) => [field.key, field.value()]));
    return JSON.stringify({ ...this.item, SecretID: undefined, ExpirationTime: undefined, ...changes });
  }

  /** Return elements that show what saving would change. */
  preview() {
    return this.changed.flatMap((field) => {
      const lines = difference(field.format(this.item[field.key]), field.format(field.value()));
      return [h("p", {}, `Saving again changes ${field.title}:`), differenceView(lines, `Changes of ${field.title}`)];
    });
  }
}

/** Prompt for the fields of a new item, and create it. A token's secret is shown only once. */
export function create(kind, report, signal) {
  const open = (fields) => {
    const form = new Form(kind === "token" ? [...fields, expiryField()] : fields, {});
    const act = async () => {
      if (!(await form.validate())) return false;
      const secret = token(); // a logout may come before the response
      const created = await write("PUT", `/v1/acl/${kind}${kind === "token" ? "?long-lived" : ""}`, form.body);
      if (kind === "token" && secret === token()) showSecret(created, signal);
    };
    propose({ text: `A new ${kind}`, fields: form.fields.map((field) => field.element), action: "Create", act, signal });
  };
  return load(() => fieldsOf(kind, true), open, report, signal);
}

function showSecret({ SecretID }, signal) {
  const secret = h("input", { readonly: true, value: SecretID });
  propose({ text: "Token created. Save its secret now.", fields: [labelled("Secret", secret)], action: "Done", keepOpen: "The secret is shown only once. Save it, then choose Done.", act: () => {}, signal });
  secret.select();
}

/** Edit the item with this ID, and call `saved` with the result. After a conflict the dialog keeps the user's changes. */
export function edit(kind, id, saved, report, signal) {
  const path = `/v1/acl/${kind}/${encodeURIComponent(id)}`;
  const read = async () => (await request(path)).json();
  const open = ([fields, item]) => {
    const form = new Form(fields, item);
    const preview = h("div", { hidden: true });
    const act = async () => {
      preview.hidden = true;
      if (!form.changed.length) return;
      if (!(await form.validate())) return false;
      try {
        saved(await write("PUT", `${path}?cas=${form.item.ModifyIndex}`, form.body));
      } catch (error) {
        // Deleting a linked policy or role changes only the item's Hash, and makes its link invalid (400).
        const current = [400, 409].includes(error.status) ? await read() : form.item;
        if (current.ModifyIndex === form.item.ModifyIndex && current.Hash === form.item.Hash) throw error;
        form.rebase(current);
        preview.replaceChildren(...form.preview());
        preview.hidden = false;
        throw new Error(`the ${kind} was modified concurrently. Compare, and save again.`);
      }
    };
    propose({ text: `Edit the ${kind} ${item.Name ?? id}`, fields: [...fields.map((field) => field.element), preview], action: "Save", act, signal });
  };
  return load(() => Promise.all([fieldsOf(kind), read()]), open, report, signal);
}
