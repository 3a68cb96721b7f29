"""`coordctl kv sync`: make the keys under a prefix match a directory or a JSON, TOML or YAML file.

    source.py (formats.py, yaml_format.py) ─► desired values ─┐
                                                              ├─► plan.py ─► diff.py ─► stdout
    cluster.py ─► current keys ───────────────────────────────┘      └─────► cluster.py ─► transactions

Of these, only `source.py` and `cluster.py` do I/O. The contract:

1. The whole source is read and validated before the first write. Anything that can't become a key
   is an error, because `--prune` would delete a key that was silently left out. Hidden files are
   skipped, so keys with such names are not pruned. Pruning under an empty directory is an error.
2. Only keys under the prefix are written, and only those whose value differs or that have a TTL. They
   keep their flags.
3. Every write is a compare-and-swap on the modify index that was read. A key that is created after
   the read is not in the plan, so it is never pruned.
4. A plan is one transaction, unless the user allows several. Then deletions come last.
5. Keys of a session, lease, election or semaphore are never changed or deleted.
6. A key that the token may not read is never taken for a missing key.

`kv copy` and `kv move` share the diff and the transactions. `transfer.py` plans them, and
`transfer_reads.py` reads their keys from the cluster. `kv import` shares only the transactions.
"""
