"""Access control: tokens, policies, key pairs, certificates and logins."""
