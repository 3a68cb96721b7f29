// A view's state is kept in its URL, as in #/services?status=critical&at=web: going back leads to the same rows, and the
// URL can be shared.

const WRITE_AFTER_MS = 200; // browsers rate-limit URL changes

let path = "";
let settings = new URLSearchParams();
let timer;

/** Read the current URL, and return its path segments. */
export function read() {
  clearTimeout(timer);
  timer = undefined;
  const [before, ...behind] = location.hash.slice(1).split("?");
  path = before;
  settings = new URLSearchParams(behind.join("?"));
  return path.replace(/^\//, "").split("/").map(decoded);
}

/** Return the URL fragment that was last read, without its parameters. */
export const currentPath = () => `#${decoded(path)}`;

/** URLs are typed and pasted by hand, so they may be malformed. */
function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

function write() {
  if (timer === undefined) return;
  clearTimeout(timer);
  timer = undefined;
  if (location.hash.slice(1).split("?")[0] !== path) return; // another view is about to be read
  history.replaceState(null, "", `#${path}${settings.size ? `?${settings}` : ""}`);
}

/** The URL parameters of one list. If a view has several lists, each has a name. */
export class Settings {
  constructor(list = "") {
    this.before = list && `${list}.`;
  }

  get(name) {
    return settings.get(this.before + name) ?? "";
  }

  all(name) {
    return settings.getAll(this.before + name);
  }

  set(name, ...values) {
    settings.delete(this.before + name);
    for (const value of values) if (value) settings.append(this.before + name, value);
    timer ??= setTimeout(write, WRITE_AFTER_MS);
  }
}

/** The URL also records the row at the top of the window. */
const scrolled = new Settings();

export const topRow = () => scrolled.get("at");

function keepTopRow() {
  let row = scrollY ? document.elementFromPoint(innerWidth / 2, 1)?.closest("tbody") : null;
  while (row?.parentElement.closest("tbody")) row = row.parentElement.closest("tbody"); // checks are nested in their service
  scrolled.set("at", row?.dataset.id);
}

history.scrollRestoration = "manual"; // the browser would scroll before there are rows
addEventListener("scroll", keepTopRow, { passive: true });
addEventListener("click", write, true); // it may lead to another address
addEventListener("pagehide", write);
