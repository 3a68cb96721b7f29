"""Commands for keys: `kv` and `txn`."""
