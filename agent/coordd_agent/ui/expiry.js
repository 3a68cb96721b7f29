// The expiry of a key with a TTL: reading it, and choosing what a save does to it.

import { request } from "./api.js";
import { h } from "./dom.js";
import { keyPath } from "./values.js";

const [MIN_TTL_MS, MAX_TTL_MS] = [1000, 366 * 86_400_000];
export const BECOMES_PERMANENT = "This key has a TTL. It will become permanent.";

const expiringPath = (key) => `/v1/coordd/expiring/?key=${encodeURIComponent(key)}`;

/** Return the key's date of expiry and the milliseconds until then, or null. */
export async function expiryOf(key, parameters = "") {
  const response = await request(expiringPath(key) + parameters, {}, [404, 501]);
  const date = response.ok && (await response.json()).ExpiresAt;
  const now = Date.parse(response.headers.get("Date")) || Date.now(); // the browser's clock may be wrong
  return date ? { date, leftMs: Date.parse(date) - now } : null;
}

/** The editor's controls for the expiry. `onChange` is called when the user changes them. */
export class ExpiryChoice {
  #keep = h("option", { value: "keep" }, "No expiry");
  #never = h("option", { value: "never" }, "Make permanent");
  #mode = h("select", { "aria-label": "Expiry" }, this.#keep, h("option", { value: "after" }, "Expire after…"));
  #ttl = h("input", { "aria-label": "TTL", placeholder: "90s, 10m, 48h", size: 12, hidden: true });
  #hadTtl = false;
  element = h("p", { class: "line" }, this.#mode, this.#ttl);

  constructor(onChange) {
    for (const type of ["input", "change"]) this.#mode.addEventListener(type, () => ((this.#ttl.hidden = this.#mode.value !== "after"), onChange()));
    this.#ttl.addEventListener("input", onChange);
  }

  get isChanged() {
    return this.#mode.value !== "keep";
  }

  /** Offer the choices for a key that has, or lacks, a TTL. If such a key is gone, the user must choose again. */
  offer(hasTtl, exists) {
    if (this.#hadTtl && !exists && !this.isChanged) [this.#mode.value, this.#ttl.hidden] = ["after", false];
    this.#hadTtl = hasTtl;
    this.#keep.textContent = hasTtl ? "Keep the expiry" : "No expiry";
    if (!hasTtl) this.#never.remove();
    else if (!this.#never.parentNode) this.#mode.append(this.#never);
  }

  reset() {
    this.#hadTtl = false;
    this.#mode.value = "keep";
    this.#ttl.hidden = true;
  }

  /** Describe a change of the expiry, for the preview. */
  preview() {
    if (this.#mode.value === "never") return h("p", { class: "warning", role: "alert" }, BECOMES_PERMANENT);
    return this.isChanged ? h("p", {}, `The key will be deleted after ${this.#ttl.value.trim() || "(no TTL given)"}.`) : "";
  }

  /** Return the path for the PUT. To keep an expiry, read it again, because a renewal wakes no watcher. */
  async path(key, exists) {
    if (this.#mode.value === "after") return `${expiringPath(key)}&ttl=${encodeURIComponent(this.#ttl.value.trim())}`;
    const kept = exists && !this.isChanged && (await expiryOf(key));
    return kept ? `${expiringPath(key)}&ttl=${Math.min(MAX_TTL_MS, Math.max(MIN_TTL_MS, kept.leftMs))}ms` : keyPath(key);
  }
}
