// Key versions: a key's past values, and the deleted keys of a directory. A restore is an ordinary write with
// compare-and-swap.

import { ApiError, request, write } from "./api.js";
import { follow, get } from "./reads.js";
import { load, propose } from "./dialog.js";
import { commonLength, difference, differenceView, hunks } from "./difference.js";
import { clock, command, h, quoted, withReason } from "./dom.js";
import { BECOMES_PERMANENT, expiryOf } from "./expiry.js";
import { Rows } from "./list.js";
import { bytesOf, dump, endOf, keyLink, keyPath, text, withEnds } from "./values.js";

const PAGE = 20;
const DELETED_KEYS = 100;
const MAX_SCANNED_PAGES = 20; // for one click
const SUMMARY_LENGTH = 60;
const MAX_TRANSACTION_KEYS = 256;

const versionsPath = (key) => `/v1/coordd/keys/versions?key=${encodeURIComponent(key)}`;
const counted = (count, noun) => `${count.toLocaleString()} ${noun}${count === 1 ? "" : "s"}`;
const author = ({ Author, AccessorID }) => (AccessorID ? h("span", { title: AccessorID }, Author || AccessorID) : "");
const howToEnable = (prefix) => ["Versions are not recorded here. To enable them: ", command(`coordctl kv versions on ${prefix ? quoted(prefix) : "PREFIX"}`)];

const unavailable = (error) => `Versions are not available: ${error.message}`;

/** Return a live list of a key's versions. Its errors stay within it, because the editor works without versions. */
export function versions(key, report, signal) {
  const path = `${versionsPath(key)}&previous&limit=${PAGE}`;
  let byId = new Map(); // a row keeps its first listeners, so they look up the version
  let firstPage;
  let pages = 1;
  let generation = 0;
  const button = (label, act, id) => h("button", { type: "button", class: act === restore && "restore", onclick: () => byId.has(id) && act(byId.get(id)) }, label);
  const rows = new Rows({
    columns: ["Time", "By", "Change", "Actions"],
    id: (version) => version.id,
    row: (version) => [
      withReason(version.Time ? clock(version.Time) : "unknown", `index ${version.Index}${version.Status === "current" ? ", current" : ""}`),
      author(version),
      withReason(summary(version), version.OtherKeys ? otherKeys(version) : ""),
      [version.Key ? button("Difference…", showDifference, version.id) : null, version.Value !== null && version.Status !== "current" ? button("Restore…", restore, version.id) : null],
    ],
  });
  const note = h("p", { class: "empty loading" }, "Loading…");
  const done = h("p", { role: "status" });
  const older = h("button", { type: "button", hidden: true, onclick: () => ((pages += 1), take(firstPage)) }, "Show older");
  follow(path, take, (_, error) => error && fail(error), signal);
  return h("section", { class: "versions" }, h("h2", {}, "Versions"), note, done, rows.element, older);

  /** Older pages are read again after each change, so that purged versions disappear. */
  async function take(page) {
    if (!page) return fail(new ApiError(404, "this agent does not provide them"));
    firstPage = page;
    const started = (generation += 1);
    const all = [...page.Versions];
    try {
      for (let read = 1; read < pages && page.Next; read += 1) {
        page = await get(`${path}&stale&after=${encodeURIComponent(page.Next)}`);
        if (signal.aborted || started !== generation) return;
        all.push(...page.Versions);
      }
      report("older", null);
    } catch (error) {
      if (started !== generation) return;
      report("older", error);
    }
    if (page.Enabled) draw(all, page.Next, all.length ? [] : ["No versions yet. The next change records one."]);
    else draw(all, page.Next, howToEnable(key.slice(0, key.lastIndexOf("/") + 1) || key));
  }

  function fail(error) {
    if (!(error instanceof ApiError)) return; // the page says that the agent is unreachable
    generation += 1;
    draw(error.status < 500 ? [] : [...byId.values()], "", [unavailable(error)]);
  }

  function draw(all, next, message) {
    byId = new Map();
    all.forEach((version, place) => {
      let id = `${version.Index} ${version.Time}`;
      while (byId.has(id)) id += "+"; // a long recursive deletion can delete a key twice
      byId.set(id, { ...version, id, isEphemeral: all[place - 1]?.WasEphemeral });
    });
    rows.show([...byId.values()]);
    note.classList.remove("loading");
    note.replaceChildren(...message);
    older.hidden = !next;
  }

  function showDifference(version) {
    const before = version.Previous === null ? null : { Value: version.Previous, Flags: version.PreviousFlags };
    const isUnknown = !before && (version.Existed || version.Action === "initial");
    const text = isUnknown ? `The version of index ${version.Index}. The value before it is not kept.` : `Index ${version.Index} changed ${key}:`;
    open({ text, details: comparison(before, version.Value === null ? null : version), signal });
  }

  function restore(version) {
    done.textContent = "";
    const confirm = ([entries, expiry]) => {
      const current = entries?.[0];
      if (current && (current.Value ?? "") === version.Value && current.Flags === version.Flags) return propose({ text: `${key} already has this value.`, signal });
      const act = async () => {
        const isWritten = await write("PUT", `${keyPath(key)}&cas=${current?.ModifyIndex ?? 0}&flags=${version.Flags}`, bytesOf(version));
        if (!isWritten) throw new Error("the key was modified concurrently. Cancel, and compare again.");
        done.textContent = `Restored the version of index ${version.Index}.`;
      };
      const warning = version.Held ? "A session or lease holds this key." : version.isEphemeral && "This value had a TTL, or belonged to a session or lease. The restored key will be permanent.";
      const details = [comparison(current, version), ...[warning, expiry && BECOMES_PERMANENT].filter(Boolean).map((text) => h("p", { class: "warning" }, text))];
      open({ text: `This ${current ? "restores" : "recreates"} ${key} as of index ${version.Index}:`, details, action: "Restore it", act, signal });
    };
    load(() => Promise.all([get(keyPath(key)), expiryOf(key)]), confirm, report, signal);
  }
}

function summary(version) {
  if (!version.Key) return "a backup was restored";
  if (version.Value === null) return version.Action;
  const value = text(version)?.trim();
  if (!value) return `${version.Action} (${counted(bytesOf(version).length, "byte")})`;
  const previous = version.Previous && text({ Value: version.Previous });
  const [first] = previous ? hunks(difference(withEnds(previous, "\n"), withEnds(text(version), "\n"))) : [];
  const line = first?.new[0] ?? first?.gone[0];
  if (line === undefined) return [`${version.Action} `, excerpt(value, 0)];
  if (!first.new.length) return [`${version.Action}, removed line ${first.same.length + 1}: `, excerpt(line, 0)];
  const place = value.includes("\n") ? `, line ${first.same.length + 1}:` : "";
  return [`${version.Action}${place} `, excerpt(line, commonLength(first.gone[0] ?? "", line))];
}

/** Return the part of a string around a position. */
function excerpt(value, position) {
  const start = Math.max(0, Math.min(position - SUMMARY_LENGTH / 2, value.length - SUMMARY_LENGTH));
  const end = start + SUMMARY_LENGTH;
  return h("code", {}, `${start ? "…" : ""}${value.slice(start, end).trim() || "(blank)"}${end < value.length ? "…" : ""}`);
}

function otherKeys({ OtherKeys, Index, Action }) {
  const undo = command(`coordctl kv undo --index ${Index}${OtherKeys < MAX_TRANSACTION_KEYS ? "" : " --non-atomic"}`);
  return [`with ${counted(OtherKeys, "other key")}`, Action === "initial" ? null : ["; to undo all: ", undo]];
}

/** Open a dialog with a difference, scrolled to the first changed line. */
function open(dialog) {
  propose(dialog);
  document.querySelector("dialog[open] :is(.gone, .new)")?.scrollIntoView({ block: "center" });
}

/** Return elements that show how two entries differ in value and flags. A missing entry counts as empty. */
function comparison(before, after) {
  const entries = [before, after].map((entry) => ({ Value: entry?.Value ?? "", Flags: entry?.Flags ?? 0 }));
  const [old, now] = entries;
  const texts = entries.map(text);
  const isBinary = texts.includes(null);
  const lines = difference(...(isBinary ? entries.map((entry) => dump(bytesOf(entry))) : texts.map((value) => withEnds(value, "\n"))));
  const notes = [
    (isBinary || !lines.length) && `Size: ${entries.map((entry) => counted(bytesOf(entry).length, "byte")).join(" → ")}`,
    isBinary && old.Value !== now.Value && lines.every(([kind]) => kind === "same") && "The values differ after the bytes compared.",
    !isBinary && texts.every((value) => value.includes("\n")) && endOf(texts[0]) !== endOf(texts[1]) && "The line endings differ.",
    old.Flags !== now.Flags && `Flags: ${old.Flags} → ${now.Flags}`,
  ];
  return [lines.length ? differenceView(lines, "Difference") : null, notes.filter(Boolean).map((note) => h("p", { class: "facts" }, note))];
}

/** Return a list of the deleted keys with a prefix, at any depth, newest first. It is not live, because it scans the versions. */
export function deletedKeys(directory, prefix, signal) {
  const rows = new Rows({
    labelled: true,
    columns: ["Key", "Deleted", "By"],
    id: ({ Key }) => Key,
    row: (version) => [keyLink(version.Key.slice(directory.length) || version.Key, version.Key), clock(version.Time), author(version)],
  });
  const note = h("p", { class: "empty" }, "Loading…");
  const older = h("button", { type: "button", hidden: true, onclick: scan }, "Show older");
  const deletions = new Map();
  let shown = 0;
  let page;
  scan();
  return h("section", { class: "versions" }, h("h2", {}, "Deleted keys"), rows.element, note, older);

  async function scan() {
    const wanted = shown + DELETED_KEYS;
    older.disabled = true;
    try {
      for (let read = 0; read < MAX_SCANNED_PAGES && deletions.size < wanted && page?.Next !== ""; read += 1) {
        page = await (await request(`${versionsPath(prefix)}&recurse&deleted&stale&limit=1000&after=${encodeURIComponent(page?.Next ?? "")}`, { signal })).json();
        for (const version of page.Versions) if (!deletions.has(version.Key)) deletions.set(version.Key, version);
      }
      const empty = page.Next ? "None among the newest versions." : "None with versions that this token may see.";
      note.replaceChildren(...(page.Enabled ? [deletions.size ? "" : empty] : howToEnable(directory)));
    } catch (error) {
      note.textContent = unavailable(error);
    }
    shown = Math.min(wanted, deletions.size);
    rows.show([...deletions.values()].slice(0, shown));
    older.disabled = false;
    older.hidden = !page?.Next && shown === deletions.size;
  }
}
