"""/v1/acl: tokens, policies, roles and logins."""
