"""Answer what clients ask of a server.

`api.py` receives every request and passes it on: writes to `writes.py` and `proposals.py`, reads to
`reads.py`, subscriptions to `watches.py`, and requests of operators to `operator.py`.
`client_handler.py` puts these parts together for the daemon.
"""
