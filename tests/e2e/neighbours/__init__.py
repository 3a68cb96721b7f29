"""The noisy-neighbour test: a client at the documented limits costs another client nothing.

    pytest tests/e2e/neighbours -k revoke

- `manual.py` reads the limits from the manual's tables.
- `noise.py` has one operation at each limit.
- `quiet.py` is the other client, which holds leases, sessions, locks and watches at the same agent.
- `access.py` creates their tokens and their agent.
"""
