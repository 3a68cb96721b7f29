// The values of keys, which the API sends in base64, as bytes, text and hex dumps.

import { h } from "./dom.js";

const MAX_DUMP_BYTES = 1024;
/** Control characters, but for tabs and ends of lines: an editor does not show them. */
const UNSEEN = /[\0-\x08\x0b\x0c\x0e-\x1f\x7f]/;

/** The key is a parameter, because browsers and proxies strip empty and dot segments from paths. */
export const keyPath = (key) => `/v1/kv/?key=${encodeURIComponent(key)}`;

/** Link to a key's editor. Without `?value`, a name that ends in "/" opens the directory. */
export const keyLink = (text, key) => h("a", { href: `#/keys/${key.split("/").map(encodeURIComponent).join("/")}${key.endsWith("/") ? "?value=1" : ""}` }, text);

export const bytesOf = (entry) => Uint8Array.from(atob(entry.Value ?? ""), (letter) => letter.charCodeAt(0));

/** The value as text, or null if it is binary or an editor would change its line endings. */
export function text(entry) {
  try {
    const found = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytesOf(entry));
    return found === withEnds(found, endOf(found)) && !UNSEEN.test(found) ? found : null;
  } catch {
    return null;
  }
}

/** The first bytes as numbers and letters, eight a line: that fits a phone. */
export function dump(bytes) {
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, MAX_DUMP_BYTES); at += 8) {
    const part = [...bytes.slice(at, at + 8)];
    const numbers = part.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const letters = part.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    lines.push(`${at.toString(16).padStart(4, "0")}  ${numbers.padEnd(23)}  ${letters}`);
  }
  return lines.join("\n") + (bytes.length > MAX_DUMP_BYTES ? "\n…" : "");
}

/** A textarea normalizes line endings, so the original ones are restored on save. */
export const endOf = (value) => (value.includes("\r\n") ? "\r\n" : "\n");
export const withEnds = (value, end) => value.replace(/\r\n?|\n/g, end);
