"""The agent's DNS server, which answers questions such as `web.service.coord` from the catalog.

A question passes through these modules:

- `server.py` and `datagrams.py` receive it. On a hit in `packet_cache.py`, they send the cached response.
- `question.py` decodes the packet otherwise, and `resolver.py` controls the rest.
- `names.py` parses the name.
- `answers.py` builds the answer. `views.py` gives it the catalog, `selection.py` the instances,
  and `records.py` the records.
- `packets.py` encodes the answer, and `rotation.py` its other orders of instances. `recent.py`
  reuses them if the cache has no room for all.
- `recursors.py` forwards questions about other domains, and resolves the host names in answers.
"""
