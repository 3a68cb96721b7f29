// DOM helpers. User input only ever becomes text nodes: nothing here accepts markup.

/** h("a", {href: "#/x"}, "text", element, …); properties whose name begins with "on" are listeners. */
export function h(tag, properties = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value === true) element.setAttribute(name, "");
    else if (value !== false && value != null) element.setAttribute(name, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child != null));
  return element;
}

/** From good to bad. */
export const STATUSES = ["passing", "unknown", "maintenance", "warning", "critical"];

const worst = (statuses) => STATUSES[Math.max(0, ...statuses.map((status) => STATUSES.indexOf(status)))];

/** Maintenance is a check that is always critical, and says why in its notes. */
const maintains = (check) => /^_(node|service)_maintenance/.test(check.CheckID);

/** The aggregate status of these checks. */
export const statusOf = (checks) => (checks.some(maintains) ? "maintenance" : worst(checks.map((check) => check.Status)));

/** The checks that affect an instance. A node's warning affects only the node. */
export const ofInstance = (checks) => checks.filter((check) => check.ServiceID || check.Status === "critical");

export const reasonOf = (checks) => checks.find(maintains)?.Notes;

export const badge = (status, text = status) => h("span", { class: `badge ${status}` }, text);

const DAY_MS = 86_400_000;

/** The time of day as the cluster gives it, with the date if that was not today. */
export function clock(time) {
  const at = new Date(time);
  const day = at.toDateString() === new Date().toDateString() ? {} : { day: "numeric", month: "short" };
  if (at.getFullYear() !== new Date().getFullYear()) day.year = "numeric";
  return h("time", { datetime: time, title: at.toLocaleString() }, at.toLocaleString(undefined, { ...day, hourCycle: "h23", hour: "2-digit", minute: "2-digit", second: "2-digit" }));
}

/** "since 14:02", for a time as the cluster gives it; nothing where it is not known. */
export function since(time) {
  if (!time) return "";
  const at = new Date(time);
  const day = Date.now() - at < DAY_MS ? {} : { day: "numeric", month: "short" };
  return h("small", { class: "since", title: at.toLocaleString() }, ` since ${at.toLocaleString(undefined, { ...day, hourCycle: "h23", hour: "2-digit", minute: "2-digit" })}`);
}

/**
 * When the aggregate status began, which is with the first failing check. The checks don't say since when all is passing, because
 * a drain or a failing check that has been removed leaves no time behind.
 */
export function sinceOf(checks, status) {
  const times = checks.filter((check) => statusOf([check]) === status).map((check) => check.Since);
  return status !== "passing" && times.every(Boolean) ? times.sort()[0] : "";
}

/** A name, with the reason for its status below it. */
export const withReason = (name, reason) => [name, reason ? h("small", { class: "reason" }, reason) : null];

/** Never broken into two lines. */
export const fixed = (text) => (text ? h("span", { class: "fixed" }, text) : "");

/** Text with a button that copies it. The text is taken from the page, where it may have changed meanwhile. */
export const copyable = (text) => (text ? h("span", { class: "copyable" }, h("span", { class: "fixed" }, text), h("button", { type: "button", class: "copy", title: "Copy", "aria-label": `Copy ${text}`, onclick: copy })) : "");

/** A shell command with a copy button. */
export const command = (text) => h("code", {}, copyable(text));

const COPIED_MS = 1_500;

async function copy({ currentTarget: button }) {
  const text = button.previousSibling.textContent;
  try {
    await navigator.clipboard.writeText(text); // only on pages of this host, and over HTTPS
  } catch {
    const field = h("textarea", { class: "aside" }, text);
    button.after(field);
    field.select();
    document.execCommand("copy");
    field.remove();
    button.focus();
  }
  button.classList.add("done");
  setTimeout(() => button.classList.remove("done"), COPIED_MS);
}

/** `name=value` for all that has a value, also within objects: `Locality.Zone=a`. */
export const facts = (entries, within = "") =>
  Object.entries(entries ?? {})
    .map(([name, value]) => (typeof value === "object" ? facts(value, `${within}${name}.`) : value && `${within}${name}=${value}`))
    .filter(Boolean)
    .join(", ");

/** A list of labelled values, from an object. Labels without a value are omitted. */
export const fields = (values) => h("dl", { class: "fields" }, Object.entries(values).map(([label, value]) => (value ? h("div", {}, h("dt", {}, label), h("dd", {}, value)) : null)));

/** Build a URL fragment, encoding each segment separately. */
export const link = (text, ...parts) => h("a", { href: `#/${parts.map(encodeURIComponent).join("/")}` }, text);

/** Quote a command's last operand for a shell, as `coordd.processes.advice` does. */
export function quoted(text) {
  const octal = (letter) => Array.from(new TextEncoder().encode(letter), (byte) => `\\${byte.toString(8).padStart(3, "0")}`).join("");
  const separator = text.startsWith("-") ? "-- " : "";
  if (/^[\w./-]+$/.test(text)) return separator + text;
  // A page shows several spaces as one.
  if (/\p{C}|[^\S ]| {2}/u.test(text)) return `${separator}$'${text.replace(/[\p{C}\s'\\]/gu, octal)}'`;
  return `${separator}'${text.replaceAll("'", "'\\''")}'`;
}
