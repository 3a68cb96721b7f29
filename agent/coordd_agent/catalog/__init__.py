"""Keeping this host's entry in the cluster's catalog up to date.

- `anti_entropy.py` writes the services and checks that are registered at this agent to the catalog.
  `diff.py` computes the necessary changes, and remembers what was refused.
- `heartbeats.py` tells the servers that this host is alive, and measures its position in the
  network.
"""
