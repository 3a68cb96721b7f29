"""The costliest requests that can be built for an agent's routes, etcd methods and socket.

- `shapes.py` fills one field of a schema at a time, and keeps the others valid.
- `requests.py` derives the requests from the agent's tables.
"""
