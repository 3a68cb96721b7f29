// A public client of OpenID Connect: the authorization code flow with PKCE (RFC 7636, RFC 9700). It only obtains the ID
// token, which the leader verifies. Nothing that the provider sends is trusted to have the right type or size.

const TIMEOUT_MS = 30_000;
const MAX_RESPONSE_BYTES = 1024 * 1024;
const MAX_QUOTED_LENGTH = 300;
const LOOPBACK = ["127.0.0.1", "[::1]", "localhost"];
const SCOPES = ["profile", "email", "groups"];
const ASSUMED_SCOPES = ["profile", "email"]; // if the provider advertises none

const utf8 = (text) => new TextEncoder().encode(text);
const sha256 = async (bytes) => new Uint8Array(await crypto.subtle.digest("SHA-256", bytes));
const hex = (bytes) => Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
const base64url = (bytes) => btoa(String.fromCharCode(...bytes)).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
const random = () => base64url(crypto.getRandomValues(new Uint8Array(32)));

/** Quote a value from the provider in a message. */
const quote = (value) => JSON.stringify(value ?? null).slice(0, MAX_QUOTED_LENGTH);

/** Return the nonce that ties an ID token to the token with this secret, as `coordd.access.sso.nonce_of` does. */
const nonceOf = async (secret) => hex(await sha256(new Uint8Array([...utf8("coordd login nonce"), ...(await sha256(utf8(secret)))])));

/** Return `address` if it is a URL without credentials that uses HTTPS or stays on this host. Throw otherwise. */
export function requireSecure(address, name) {
  const url = typeof address === "string" && URL.canParse(address) ? new URL(address) : null;
  const isSecure = url?.protocol === "https:" || (url?.protocol === "http:" && LOOPBACK.includes(url.hostname));
  if (!isSecure || url.username || url.password) throw new Error(`${name} must be an https URL, and not ${quote(address)}`);
  return address;
}

/**
 * Start a login for the token with this `secret`, with the settings from /v1/coordd/login. Return the `url` at which the person
 * logs in, and the `attempt` that `redeem` needs afterwards.
 */
export async function authorize({ Issuer: issuer, ClientID: clientId, Scopes: scopes }, redirectUri, secret) {
  const provider = await discover(issuer);
  const { tokenEndpoint, sendsIssuer } = provider;
  const attempt = { issuer, clientId, redirectUri, tokenEndpoint, sendsIssuer, state: random(), verifier: random() };
  const parameters = {
    response_type: "code",
    client_id: clientId,
    redirect_uri: redirectUri,
    scope: [...new Set(["openid", ...(scopes.length ? scopes : provider.scopes)])].join(" "),
    state: attempt.state,
    nonce: await nonceOf(secret),
    code_challenge: base64url(await sha256(utf8(attempt.verifier))),
    code_challenge_method: "S256",
  };
  const url = new URL(provider.authorizationEndpoint);
  for (const [name, value] of Object.entries(parameters)) url.searchParams.set(name, value);
  return { url, attempt };
}

async function discover(issuer) {
  const metadata = await fetchJson(`${requireSecure(issuer, "the issuer").replace(/\/+$/, "")}/.well-known/openid-configuration`);
  if (metadata.issuer !== issuer) throw new Error(`the provider's discovery document names the issuer ${quote(metadata.issuer)}, and not ${quote(issuer)}`);
  const methods = metadata.code_challenge_methods_supported ?? ["S256"]; // some providers support PKCE without advertising it
  if (!Array.isArray(methods) || !methods.includes("S256")) throw new Error("the provider does not support PKCE with S256");
  const advertised = Array.isArray(metadata.scopes_supported) ? metadata.scopes_supported : ASSUMED_SCOPES;
  return {
    authorizationEndpoint: requireSecure(metadata.authorization_endpoint, "the provider's authorization_endpoint"),
    tokenEndpoint: requireSecure(metadata.token_endpoint, "the provider's token_endpoint"),
    scopes: SCOPES.filter((scope) => advertised.includes(scope)),
    sendsIssuer: metadata.authorization_response_iss_parameter_supported === true,
  };
}

/** Return the ID token for the parameters of the provider's redirect, whose `state` the caller has checked. */
export async function redeem(attempt, callback) {
  const repeated = ["state", "iss", "code"].find((name) => callback.getAll(name).length > 1);
  if (repeated) throw new Error(`the provider's response repeats the parameter ${repeated}`);
  // This comes first because an error may be from another provider too (RFC 9207, 2.4).
  if ((attempt.sendsIssuer || callback.has("iss")) && callback.get("iss") !== attempt.issuer) {
    throw new Error(`the provider's response names the issuer ${quote(callback.get("iss"))}, and not ${quote(attempt.issuer)}`);
  }
  if (callback.has("error")) throw new Error(`the provider returned ${describe(Object.fromEntries(callback))}`);
  if (!callback.get("code")) throw new Error("the provider's response has no code");
  const body = new URLSearchParams({
    grant_type: "authorization_code",
    code: callback.get("code"),
    client_id: attempt.clientId,
    redirect_uri: attempt.redirectUri,
    code_verifier: attempt.verifier,
  });
  const { id_token: idToken } = await fetchJson(attempt.tokenEndpoint, { method: "POST", body });
  if (typeof idToken !== "string" || !idToken) throw new Error("the provider returned no ID token");
  return idToken;
}

/** Describe an error response of OAuth 2.0. */
const describe = ({ error, error_description: description }) => `the error ${quote(error)}${description ? `: ${quote(description)}` : ""}`;

/** Request a JSON object from the provider, without following redirects. */
async function fetchJson(url, options = {}) {
  const signal = AbortSignal.timeout(TIMEOUT_MS);
  let response, text;
  try {
    response = await fetch(url, { ...options, signal, cache: "no-store", redirect: "manual" });
    text = await readBounded(response);
  } catch {
    // A browser does not let a script distinguish the last two causes.
    throw new Error(signal.aborted ? `${quote(url)} did not answer in time` : `${quote(url)} is unreachable, or does not allow the origin ${location.origin} (CORS)`);
  }
  if (response.type === "opaqueredirect") throw new Error(`${quote(url)} returned a redirect, which a login does not follow`);
  if (text === null) throw new Error(`${quote(url)} returned more than ${MAX_RESPONSE_BYTES} bytes`);
  const object = parseObject(text);
  if (!response.ok) throw new Error(`${quote(url)} returned ${object?.error ? describe(object) : `status ${response.status}`}`);
  if (!object) throw new Error(`${quote(url)} returned no JSON object`);
  return object;
}

/** Return the body as text, or null if it is too large. */
async function readBounded(response) {
  const reader = response.body?.getReader();
  const chunks = [];
  let size = 0;
  while (reader) {
    const { done, value } = await reader.read();
    if (done) break;
    size += value.length;
    if (size > MAX_RESPONSE_BYTES) {
      await reader.cancel();
      return null;
    }
    chunks.push(value);
  }
  return new Blob(chunks).text();
}

function parseObject(text) {
  try {
    const value = JSON.parse(text);
    return typeof value === "object" && !Array.isArray(value) ? value : null;
  } catch {
    return null;
  }
}
