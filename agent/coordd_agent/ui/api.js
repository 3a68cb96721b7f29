// Client for the agent's HTTP API. The user's token is kept only in the open tabs of the web UI.

const TOKEN = "coordd-token";
const WAIT = "55s";
const MIN_BACKOFF_MS = 500;
const MAX_DELAY_MS = 10_000;
const MIN_INTERVAL_MS = 250;
const BYTES_PER_MS = 50;
const TIMEOUT_MS = 30_000;

/** The key in `sessionStorage` of the URL fragment to which a login returns. */
export const VIEW_BEFORE_LOGIN = "coordd-view";

export const token = () => sessionStorage.getItem(TOKEN) ?? "";
/** "" if the user chose no token; this tab then accepts none from other tabs. */
export const setToken = (secret) => sessionStorage.setItem(TOKEN, secret);

const openChannel = () => new BroadcastChannel(`${TOKEN} ${new URL(".", location).pathname}`);

/** Offer the token of a new login to the other tabs. */
export const announceLogin = () => openChannel().postMessage({ secret: token(), isLogin: true });

/**
 * Get the token from another open tab, unless one was chosen here, then call `onToken`. Share ours on request. A token that has
 * expired is replaced in the same way when another tab logs in.
 */
export function shareToken(onToken) {
  const tabs = openChannel();
  const isUndecided = () => sessionStorage.getItem(TOKEN) === null;
  tabs.addEventListener("message", async ({ data }) => {
    if (data.wanted && token()) tabs.postMessage({ secret: token() });
    else if (data.secret && (isUndecided() || (data.isLogin && (await hasExpired())))) {
      setToken(data.secret);
      onToken();
    }
  });
  if (isUndecided()) tabs.postMessage({ wanted: true });
}

/** Return whether the cluster says that this tab's token no longer exists. Without an answer, it may still be valid. */
async function hasExpired() {
  const secret = token();
  return Boolean(secret) && (await ownToken(secret).catch(() => undefined)) === null && secret === token();
}

/** Return the token with this secret, or null if the cluster has none. */
export async function ownToken(secret) {
  try {
    return await (await request("/v1/acl/token/self", { secret, signal: timeout(), redirect: "error" })).json();
  } catch (error) {
    if (isUnknownToken(error)) return null;
    throw error;
  }
}

/** Whether ACLs are enabled and anonymous requests can read nothing. */
export const needsToken = async () => sessionStorage.getItem(TOKEN) === null && (await request("/v1/acl/token/self", {}, [401, 403])).status === 403;

export class ApiError extends Error {
  constructor(status, text) {
    super(text || `status ${status}`);
    this.status = status;
  }
}

export const isUnknownToken = (error) => error instanceof ApiError && error.status === 403 && error.message.startsWith("ACL not found");

/** A signal for a request that is no blocking query. */
export const timeout = () => AbortSignal.timeout(TIMEOUT_MS);

/**
 * `path` is relative to the agent's root, which a proxy may serve under a prefix; the web UI is in `ui/` below it.
 * `secret` replaces this tab's token, and `allowed` lists statuses that are not errors.
 */
export async function request(path, { secret = token(), ...options } = {}, allowed = []) {
  const headers = secret ? { "X-Consul-Token": secret } : {};
  const response = await fetch(`..${path}`, { ...options, headers, cache: "no-store" });
  if (!response.ok && !allowed.includes(response.status)) throw new ApiError(response.status, (await response.text()).slice(0, 500));
  return response;
}

/** A key's flags have 64 bits, so large ones become strings: a number would round them. */
const parse = async (response) => JSON.parse((await response.text()).replace(/(Flags":\s*)(\d{16,})/g, '$1"$2"'));

/** Fetch one JSON document, or null if it does not exist. */
export async function get(path) {
  const response = await request(path, {}, [404]);
  return response.status === 404 ? null : parse(response);
}

/** Return whether the token lacks this permission. If the agent can't say, return false: the write itself is authorized anyway. */
export async function isDenied(Resource, Access, Segment = "") {
  try {
    const response = await request("/v1/internal/acl/authorize", { method: "POST", body: JSON.stringify([{ Resource, Access, Segment }]) });
    return !(await response.json())[0].Allow;
  } catch {
    return false;
  }
}

const visible = (signal) =>
  new Promise((resolve) => {
    if (!document.hidden || signal.aborted) return resolve();
    document.addEventListener("visibilitychange", () => resolve(), { once: true, signal });
    signal.addEventListener("abort", () => resolve(), { once: true });
  });

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** The delay after a response of this size. It limits a large, constantly changing list to 50 KB per second. */
const rest = (response) => Math.min(MAX_DELAY_MS, Math.max(MIN_INTERVAL_MS, Number(response.headers.get("Content-Length")) / BYTES_PER_MS));

/**
 * Watch `path` with blocking queries until `signal` is aborted, and call `show` with each version (null for 404).
 * `report(path, error)` is called on failure, and `report(path, null)` when it works again. Any server may answer, so that the last known
 * state is shown while there is no leader. A hidden tab cancels its query and sends no more: a browser has few
 * connections for all its tabs.
 */
export async function follow(path, show, report, signal) {
  let index = 0;
  let backoff = MIN_BACKOFF_MS;
  const mark = path.includes("?") ? "&" : "?";
  while (!signal.aborted) {
    await visible(signal);
    if (signal.aborted) return;
    const attempt = new AbortController();
    const cancel = () => attempt.abort();
    signal.addEventListener("abort", cancel, { signal: attempt.signal });
    document.addEventListener("visibilitychange", cancel, { signal: attempt.signal });
    let response, body;
    try {
      response = await request(`${path}${mark}stale${index ? `&index=${index}&wait=${WAIT}` : ""}`, { signal: attempt.signal }, [404]);
      body = response.status === 404 ? null : await parse(response);
    } catch (error) {
      if (attempt.signal.aborted) continue;
      report(path, error);
      index = 0;
      await sleep(backoff);
      backoff = Math.min(2 * backoff, MAX_DELAY_MS);
      continue;
    } finally {
      cancel(); // removes the listeners
    }
    const now = Number(response.headers.get("X-Consul-Index"));
    if (!index || now !== index) show(body);
    index = now < index ? 0 : now;
    backoff = MIN_BACKOFF_MS;
    report(path, null);
    await sleep(now ? rest(response) : MAX_DELAY_MS); // no index means no blocking query, so poll
  }
}

/** Poll an endpoint that has no blocking queries, every `ms`. */
export async function repeat(path, show, report, signal, ms, slowdown = 0) {
  while (!signal.aborted) {
    await visible(signal);
    const began = performance.now();
    let body;
    try {
      body = await (await request(path, { signal })).json();
    } catch (error) {
      if (signal.aborted) return;
      report(path, error);
    }
    if (body !== undefined) {
      show(body);
      report(path, null);
    }
    // A costly read waits `slowdown` times as long as it took.
    await sleep(Math.max(ms, body === undefined ? 0 : slowdown * (performance.now() - began)));
  }
}
