// Client for the agent's HTTP API. The user's token is kept only in the open tabs of the web UI.

const TOKEN = "coordd-token";
const WAIT = "55s";
const FIRST_PAUSE_MS = 500;
const LONGEST_PAUSE_MS = 10_000;
const LEAST_MS_BETWEEN = 250;
const BYTES_A_MS = 50;

export const token = () => sessionStorage.getItem(TOKEN) ?? "";
/** "" if the user chose no token; this tab then accepts none from other tabs. */
export const setToken = (secret) => sessionStorage.setItem(TOKEN, secret);

/** Get the token from another open tab, unless one was chosen here, then call `taken`. Share ours on request. */
export function shareToken(taken) {
  const tabs = new BroadcastChannel(`${TOKEN} ${location.pathname}`);
  const isUndecided = () => sessionStorage.getItem(TOKEN) === null;
  tabs.addEventListener("message", ({ data }) => {
    if (data.wanted && token()) tabs.postMessage({ secret: token() });
    else if (data.secret && isUndecided()) {
      setToken(data.secret);
      taken();
    }
  });
  if (isUndecided()) tabs.postMessage({ wanted: true });
}

/** Whether ACLs are enabled and anonymous requests can read nothing. */
export const needsToken = async () => sessionStorage.getItem(TOKEN) === null && (await ask("/v1/acl/token/self", {}, [401, 403])).status === 403;

export class ApiError extends Error {
  constructor(status, text) {
    super(text || `status ${status}`);
    this.status = status;
  }
}

/**
 * `path` is relative to the agent's root, which a proxy may serve under a prefix; the web UI is in `ui/` below it.
 * `fine` lists statuses that are not errors.
 */
export async function ask(path, options = {}, fine = []) {
  const headers = token() ? { "X-Consul-Token": token() } : {};
  const answer = await fetch(`..${path}`, { ...options, headers, cache: "no-store", credentials: "omit" });
  if (!answer.ok && !fine.includes(answer.status)) throw new ApiError(answer.status, (await answer.text()).slice(0, 500));
  return answer;
}

/** Fetch one JSON document, or null if it does not exist. */
export async function get(path) {
  const answer = await ask(path, {}, [404]);
  return answer.status === 404 ? null : answer.json();
}

const visible = (signal) =>
  new Promise((resolve) => {
    if (!document.hidden || signal.aborted) return resolve();
    document.addEventListener("visibilitychange", () => resolve(), { once: true, signal });
    signal.addEventListener("abort", () => resolve(), { once: true });
  });

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** The delay after a response of this size. It limits a large, constantly changing list to 50 KB per second. */
const rest = (answer) => Math.min(LONGEST_PAUSE_MS, Math.max(LEAST_MS_BETWEEN, Number(answer.headers.get("Content-Length")) / BYTES_A_MS));

/**
 * Watch `path` with blocking queries until `signal` is aborted, and call `show` with each version (null for 404).
 * `tell(path, error)` is called on failure, and `tell(path, null)` when it works again. Any server may answer, so that the last known
 * state is shown while there is no leader. A hidden tab sends no requests: a browser has few
 * connections for all its tabs.
 */
export async function follow(path, show, tell, signal) {
  let index = 0;
  let pause = FIRST_PAUSE_MS;
  const mark = path.includes("?") ? "&" : "?";
  while (!signal.aborted) {
    await visible(signal);
    let answer, found;
    try {
      answer = await ask(`${path}${mark}stale${index ? `&index=${index}&wait=${WAIT}` : ""}`, { signal }, [404]);
      found = answer.status === 404 ? null : await answer.json();
    } catch (error) {
      if (signal.aborted) return;
      tell(path, error);
      index = 0;
      await sleep(pause);
      pause = Math.min(2 * pause, LONGEST_PAUSE_MS);
      continue;
    }
    const now = Number(answer.headers.get("X-Consul-Index"));
    if (!index || now !== index) show(found);
    index = now < index ? 0 : now;
    pause = FIRST_PAUSE_MS;
    tell(path, null);
    await sleep(now ? rest(answer) : LONGEST_PAUSE_MS); // no index means no blocking query, so poll
  }
}

/** Poll an endpoint that has no blocking queries, every `ms`. */
export async function repeat(path, show, tell, signal, ms) {
  while (!signal.aborted) {
    await visible(signal);
    let found;
    try {
      found = await (await ask(path, { signal })).json();
    } catch (error) {
      if (signal.aborted) return;
      tell(path, error);
    }
    if (found !== undefined) {
      show(found);
      tell(path, null);
    }
    await sleep(ms);
  }
}
