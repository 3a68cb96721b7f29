"""Keep the files of log and state small, durable and undamaged.

- `compaction.py` makes the state durable and cuts the log.
- `snapshots/builder.py` and `snapshots/transfer.py` send the state to followers that need what was cut.
- `scrubbing.py` and `state_maintenance.py` find damage. `snapshots/resync.py` then gets another state.
"""
