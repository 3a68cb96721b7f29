// npm's oidc-provider with its built-in login form, which accepts any password. `providers.py` passes the settings.

import { readFileSync } from "node:fs";
import { createServer } from "node:https";

const { module, issuer, cert, key, clientID, redirects, origin, groups } = JSON.parse(process.argv[2]);
const { default: Provider } = await import(module);

const provider = new Provider(issuer, {
  clients: [{ client_id: clientID, token_endpoint_auth_method: "none", redirect_uris: redirects }],
  claims: { openid: ["sub"], email: ["email", "email_verified"], groups: ["groups"] },
  // By default, only the userinfo endpoint returns the claims of a scope.
  conformIdTokenClaims: false,
  clientBasedCORS: (_, requested) => requested === origin,
  findAccount: (_, user) => ({
    accountId: user,
    claims: () => ({ sub: user, email: `${user}@example.com`, email_verified: true, groups: groups[user] }),
  }),
});

// The built-in pages would load a font from the internet.
provider.use(async (context, next) => {
  await next();
  if (typeof context.body === "string") context.body = context.body.replace(/@import url\(.*?\);/, "");
});

createServer({ cert: readFileSync(cert), key: readFileSync(key) }, provider.callback()).listen(new URL(issuer).port, "127.0.0.1");
