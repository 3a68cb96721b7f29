"""Connect the servers of a cluster: found it, find its members, and let the right ones in.

- Founding: `bootstrap/protocol.py` has the rules, `bootstrap/participant.py` applies them, and `bootstrap/driver.py` and
  `bootstrap/join.py` carry the messages.
- Who belongs to the cluster: `roster.py`. Servers that were away ask others
  (`server_discovery.py`).
- Connections: `links.py`, with the addresses to try from `peers/addresses.py`.
- Messages: `peer_handler.py` passes each to the part that it is for.
"""
