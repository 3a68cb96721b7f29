// Client for the agent's HTTP API. The user's token is kept only in the open tabs of the web UI.

const TOKEN = "coordd-token";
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

/** Return whether the token lacks this permission. If the agent can't say, return false: the write itself is authorized anyway. */
export async function isDenied(Resource, Access, Segment = "") {
  try {
    const response = await request("/v1/internal/acl/authorize", { method: "POST", body: JSON.stringify([{ Resource, Access, Segment }]) });
    return !(await response.json())[0].Allow;
  } catch {
    return false;
  }
}
