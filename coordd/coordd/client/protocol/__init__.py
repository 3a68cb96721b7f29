"""The client protocol as state machines, without sockets, threads or a clock. `core.py` is the entry
point for ZeroMQ, and `blocking_query.py` for subscriptions over HTTP."""
