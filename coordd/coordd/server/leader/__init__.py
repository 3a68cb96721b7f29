"""What a server does only while it is leader.

`duties.py` ends silent sessions, clients and nodes, with the timers of `expiry.py`.
`server_health.py` watches the other servers, and `autopilot.py` decides which of them to replace.
`auto_join.py` decides about new ones.
"""
