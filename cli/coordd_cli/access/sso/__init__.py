"""Single sign-on: `coordctl login`, `logout` and `acl sso`. `coordd/access/sso.py` describes the protocol.

A login has four steps:

1. `tokens.py` reads the provider's name from the cluster.
2. `browser.py` gets an ID token from the provider. `oidc.py` decides what is sent and accepted,
   `provider.py` sends the requests, and `callback.py` waits for the browser.
3. `tokens.py` exchanges the ID token for an ACL token.
4. `core/saved_login.py` stores that token, and decides which later commands use it.

For `acl sso`, `method.py` builds the auth method, and `groups.py` the role and binding rule of each group.
"""
