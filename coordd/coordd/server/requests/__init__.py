"""Client request handling.

`api.py` dispatches every request: writes to `writes.py` and `proposals.py`, reads to `reads.py`,
subscriptions to `watches.py`, and operator requests to `operator.py`. `client_handler.py` assembles
these parts for the daemon.
"""
