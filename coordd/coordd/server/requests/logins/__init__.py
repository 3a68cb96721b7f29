"""Logins with JSON Web Tokens, on the leader.

`verification` turns a login into the command that creates its token. `key_cache` holds the keys that
were fetched from identity providers.
"""
