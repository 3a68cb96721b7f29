"""Background maintenance that keeps the log and state files small, durable and intact.

- `compaction.py` checkpoints the state and compacts the log. Followers that need compacted entries
  get a snapshot (`server/snapshots`).
- `scrubbing.py` and `state_maintenance.py` detect corruption. `snapshots/resync.py` then replaces
  the state.
"""
