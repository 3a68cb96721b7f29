"""Transactions and fenced writes across Raft groups (`messages/two_phase.py`).

On the root cluster's leader, `coordinator` admits a request to the conflict `queue`, and has
`commit` or `snapshot_read` run the parts that `split` has made. `sweep` cleans up after failures.
In a group, `waits` holds back requests that meet a write intent.
"""
