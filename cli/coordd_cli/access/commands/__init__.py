"""Commands for tokens and policies, the key pairs of servers, and certificates."""
