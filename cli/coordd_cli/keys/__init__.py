"""Keys: `kv` and `txn`, with `kv sync` in `sync/` and the versions of keys in `versions/`."""
