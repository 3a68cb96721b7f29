"""Cluster membership outside the Raft core: handshakes, identity checks, discovery and feature
levels.

- `server/bootstrap` creates a cluster, and `server/peers` holds the connections and the roster.
- `server_discovery.py` lets a server that was away learn the current members.
- `peer_handler.py` dispatches each peer message.
"""
