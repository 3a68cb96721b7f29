"""Client request handling.

`api.py` dispatches every request: writes to `writes.py` and `proposals.py`, reads to `reads.py`,
subscriptions to `views.py`, and operator requests to `operator.py`. Requests wait for a read index
or a leader in `barrier.py`, and for a change in `watches.py`. `client_handler.py` assembles these
parts for the daemon.
"""
