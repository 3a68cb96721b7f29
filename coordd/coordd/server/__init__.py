"""The server process `coordd`: one event loop that drives Raft, the log, the state machine and the
sockets.

Start with `main.py` (the command), `daemon.py` (the process), `loop.py` (the event loop) and
`consensus/node.py` (connects Raft to the log and the state machine). `requests/` serves clients,
`members/` tracks the cluster's servers, `leader/` holds leader-only work, and `maintenance/` maintains
the log and state files. The contract `server-layers` in pyproject.toml lists the layers.
"""
