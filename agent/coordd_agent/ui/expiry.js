// The expiry of a key with a TTL: reading it, and choosing what a save does to it.

import { request } from "./api.js";
import { h } from "./dom.js";
import { milliseconds } from "./durations.js";
import { keyPath } from "./values.js";

const [MIN_TTL_MS, MAX_TTL_MS] = [1000, 366 * 86_400_000];
export const BECOMES_PERMANENT = "This key has a TTL. It will become permanent.";

const expiringPath = (key) => `/v1/coordd/expiring/?key=${encodeURIComponent(key)}`;

/** Return the key's date of expiry and the milliseconds until then, null if it has no TTL, or undefined if it does not exist. */
export async function expiryOf(key, parameters = "") {
  const response = await request(expiringPath(key) + parameters, {}, [404, 501]);
  if (response.status === 404) return undefined;
  const date = response.ok && (await response.json()).ExpiresAt;
  const now = Date.parse(response.headers.get("Date")) || Date.now(); // the browser's clock may be wrong
  return date ? { date, leftMs: Date.parse(date) - now } : null;
}

/** The editor's controls for the expiry. `onChange` is called when the user changes them. */
export class ExpiryChoice {
  #keep = h("option", { value: "keep" }, "No expiry");
  #never = h("option", { value: "never" }, "Make permanent");
  #mode = h("select", { "aria-label": "Expiry" }, this.#keep, h("option", { value: "after" }, "Expire after…"));
  #ttl = h("input", { "aria-label": "TTL", placeholder: "90s, 10m, 30d", size: 12, hidden: true });
  #hasTtl = false;
  element = h("p", { class: "line" }, this.#mode, this.#ttl);

  constructor(onChange) {
    for (const type of ["input", "change"]) this.#mode.addEventListener(type, () => (this.#select(this.#mode.value), onChange()));
    this.#ttl.addEventListener("input", onChange);
  }

  #select(mode) {
    this.#mode.value = mode;
    this.#ttl.hidden = mode !== "after";
  }

  /** Whether the user has made a complete choice that differs from the key's expiry. */
  get isChanged() {
    return this.#mode.value === "never" || (this.#mode.value === "after" && this.#ttl.value !== "");
  }

  /** The choice as plain data, for a draft or a preview. */
  get state() {
    return { mode: this.#mode.value, ttl: this.#ttl.value.trim(), hasTtl: this.#hasTtl };
  }

  set state({ mode, ttl, hasTtl }) {
    this.offer(hasTtl, true);
    this.#select(mode);
    this.#ttl.value = ttl;
  }

  /** Offer the choices for a key that has, or lacks, a TTL. If a key with a TTL is gone, the user must choose a TTL or "Make permanent". */
  offer(hasTtl, exists) {
    if (exists) this.#hasTtl = hasTtl;
    this.#keep.disabled = this.#hasTtl && !exists;
    if (this.#keep.disabled && this.#mode.value === "keep") this.#select("after");
    this.#keep.textContent = this.#hasTtl ? "Keep the expiry" : "No expiry";
    if (!this.#hasTtl) this.#never.remove();
    else if (!this.#never.parentNode) this.#mode.append(this.#never);
  }

  reset() {
    this.state = { mode: "keep", ttl: "", hasTtl: false };
  }
}

/** Return why a choice of `ExpiryChoice` can't be saved, or "". */
export function expiryError({ mode, ttl }) {
  const ms = milliseconds(ttl);
  if (mode !== "after" || (ms >= MIN_TTL_MS && ms <= MAX_TTL_MS)) return "";
  return `Invalid TTL "${ttl}": expected a duration such as 90s, 10m or 30d, from 1 second to 366 days.`;
}

/** Describe what a choice does to the expiry. */
export function expiryPreview({ mode, ttl, hasTtl }) {
  if (mode === "never") return h("p", { class: "warning", role: "alert" }, BECOMES_PERMANENT);
  if (mode === "after") return h("p", {}, `The key will be deleted after ${ttl}${/\d$/.test(ttl) ? " seconds" : ""}.`);
  return hasTtl ? h("p", {}, "The key keeps its expiry.") : "";
}

/** Return the path for the PUT. To keep an expiry, read it again, because a renewal wakes no watcher. */
export async function savePath(key, exists, { mode, ttl }) {
  if (mode === "after") return `${expiringPath(key)}&ttl=${milliseconds(ttl)}ms`;
  const kept = exists && mode === "keep" && (await expiryOf(key));
  return kept ? `${expiringPath(key)}&ttl=${Math.min(MAX_TTL_MS, Math.max(MIN_TTL_MS, kept.leftMs))}ms` : keyPath(key);
}
