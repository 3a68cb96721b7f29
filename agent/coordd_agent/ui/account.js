// The browser login as the views show it: who is logged in, and the buttons "Log in" and "Log out". login.js does the login.

import { VIEW_BEFORE_LOGIN, announceLogout, isUnknownToken, ownToken, request, timeout, token } from "./api.js";
import { clock, h } from "./dom.js";

const METHOD = "sso";

// The last answers are kept, so that nothing waits for the agent, and an outage removes no button.
let hasLogin = false;
let own = { secret: "", details: null };

const ownDetails = () => (own.secret === token() ? own.details : null);

/** Return whether the cluster has a browser login. The request has no token, which may have expired. */
export async function checkForLogin() {
  const response = await request("/v1/coordd/login?stale", { secret: "", signal: timeout() }, [404]).catch(() => null);
  if (response) hasLogin = response.ok;
  return hasLogin;
}

/** Return this tab's token as the cluster describes it, or null if there is none. This never fails. */
export async function readOwnToken() {
  const secret = token();
  const details = secret ? await ownToken(secret).catch(() => undefined) : null;
  if (details?.AuthMethod === METHOD) await checkForLogin(); // any auth method may have that name
  if (details !== undefined && secret === token()) own = { secret, details };
  return ownDetails();
}

/** The name of the person who is logged in, or "". */
export const person = () => (hasLogin && ownDetails()?.AuthMethod === METHOD ? ownDetails().Description : "");

export function logIn() {
  sessionStorage.setItem(VIEW_BEFORE_LOGIN, location.hash);
  location.assign("login.html");
}

async function revoke() {
  try {
    await request("/v1/acl/logout", { method: "POST", signal: timeout() });
  } catch (error) {
    if (!isUnknownToken(error)) throw error;
  }
}

/** The login's part of the token dialog, which is hidden unless the cluster has a browser login. */
export function loginSection(onLoggedOut) {
  const status = h("p");
  const error = h("p", { class: "critical", role: "alert", hidden: true });
  const logOut = async () => {
    const secret = token();
    logOutButton.disabled = error.hidden = true;
    try {
      await revoke();
      if (secret === token()) {
        announceLogout();
        onLoggedOut();
      }
    } catch (failure) {
      error.textContent = `The logout failed, so your token may still be valid: ${failure.message}`;
      error.hidden = false;
    }
    logOutButton.disabled = false;
  };
  const logInButton = h("button", { type: "button", onclick: logIn }, "Log in");
  const logOutButton = h("button", { type: "button", onclick: logOut }, "Log out");
  const section = h("div", { class: "login" }, status, error, h("p", { class: "line" }, logInButton, logOutButton));
  const show = () => {
    section.hidden = !hasLogin;
    logInButton.classList.toggle("main", !person());
    logOutButton.hidden = !person();
    const expires = ownDetails()?.ExpirationTime;
    if (person()) status.replaceChildren("You are logged in as ", h("strong", {}, person()), ...(expires ? [" until ", clock(expires)] : []), ".");
    else status.replaceChildren("Log in with your organization's account, or enter a token below.");
  };
  const refresh = async () => {
    await checkForLogin();
    show();
    if (hasLogin) await readOwnToken().then(show);
  };
  show();
  refresh();
  return section;
}
