"""Keeps this host's entry in the cluster's catalog up to date.

- `anti_entropy.py` syncs the agent's services and checks to the catalog. `diff.py` computes the
  changes and tracks rejected items. `written_ids.py` remembers the ids that a filtered read hides.
  `node_entry.py` reads the entry in pages. `sent_tags.py` decides whose tags are newer, and
  `former_node.py` keeps drains and tags through a rename.
- `heartbeats.py` reports to the servers that this host is alive, and estimates its network
  coordinate.
"""
