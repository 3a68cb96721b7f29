// Client for the agent's HTTP API. The user's token is kept only in the open tabs of the web UI.

const TOKEN = "coordd-token";
const TIMEOUT_MS = 30_000;

/** The key in `sessionStorage` of the URL fragment to which a login returns. */
export const VIEW_BEFORE_LOGIN = "coordd-view";

/** The name of the event on `window` after a logout or "Clear token". */
export const TOKEN_CLEARED = "coordd-token-cleared";

export const token = () => sessionStorage.getItem(TOKEN) ?? "";
/** "" if the user chose no token. This tab then accepts none from other tabs, and drops its drafts and dialogs. */
export function setToken(secret) {
  sessionStorage.setItem(TOKEN, secret);
  if (!secret) dispatchEvent(new Event(TOKEN_CLEARED));
}

const tabs = new BroadcastChannel(`${TOKEN} ${new URL(".", location).pathname}`);

/** Offer the token of a new login to the other tabs. */
export const announceLogin = () => tabs.postMessage({ secret: token(), isLogin: true });

/** Make the other tabs clear their tokens, even different ones: the person may be leaving the browser to someone else. */
export const announceLogout = () => tabs.postMessage({ isLogout: true });

/**
 * Get the token from another open tab, unless one was chosen here, and share ours on request. A login in another tab replaces a token
 * that has expired or was cleared by a logout. `onToken` is called after each change.
 */
export function shareToken(onToken) {
  const isUndecided = () => sessionStorage.getItem(TOKEN) === null;
  let isLoggedOut = false;
  const awaitsLogin = async () => (token() ? hasExpired() : isLoggedOut);
  tabs.addEventListener("message", async ({ data }) => {
    if (data.wanted && token()) tabs.postMessage({ secret: token() });
    else if (data.isLogout || (data.secret && (isUndecided() || (data.isLogin && (await awaitsLogin()))))) {
      isLoggedOut = Boolean(data.isLogout);
      setToken(data.secret ?? "");
      onToken();
    }
  });
  if (isUndecided()) tabs.postMessage({ wanted: true });
}

/** Return whether the cluster says that this tab's token no longer exists. Without an answer, it may still be valid. */
async function hasExpired() {
  const secret = token();
  return (await ownToken(secret).catch(() => undefined)) === null && secret === token();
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
  // `fetch` would fail for such a header as it does for an unreachable agent.
  if (/[^\x20-\xff]/.test(secret)) throw new ApiError(403, "ACL not found");
  const headers = secret ? { "X-Consul-Token": secret } : {};
  const response = await fetch(`..${path}`, { signal: timeout(), ...options, headers, cache: "no-store" });
  if (!response.ok && !allowed.includes(response.status)) throw new ApiError(response.status, (await response.text()).slice(0, 500));
  return response;
}

/** A write that was sent, and may or may not take effect. */
export class UnknownOutcome extends Error {}

/** The agent reports these refusals with Consul's status 500, which it also returns if the servers did not answer. */
const REFUSAL = /^(Failed to parse|Invalid )/i;

/**
 * Send a write, and return the response's JSON document. Throw ApiError if the write was refused, and UnknownOutcome if it may have been
 * applied.
 */
export async function write(method, path, body, signal = timeout()) {
  try {
    return await (await request(path, { method, body, signal })).json();
  } catch (error) {
    if (!(error instanceof ApiError)) throw new UnknownOutcome("the agent did not answer");
    if (error.status >= 500 && !REFUSAL.test(error.message)) throw new UnknownOutcome(error.message);
    throw error.status === 413 ? new ApiError(413, error.message.replace(/ See https:.*/s, "")) : error; // the link is for Consul's clients
  }
}

/** Return whether the token lacks this permission. If the agent can't say, return false: the write itself is authorized anyway. */
export async function isDenied(Resource, Access, Segment = "") {
  return (await areDenied([{ Resource, Access, Segment }]))[0];
}

/** Like `isDenied`, for up to 64 permissions. */
export async function areDenied(permissions) {
  try {
    const response = await request("/v1/internal/acl/authorize", { method: "POST", body: JSON.stringify(permissions) });
    return (await response.json()).map((result) => !result.Allow);
  } catch {
    return permissions.map(() => false);
  }
}
