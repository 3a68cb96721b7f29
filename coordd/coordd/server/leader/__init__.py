"""Leader-only work.

`duties.py` expires sessions, clients and nodes, using the timers in `expiry.py`. `server_health.py`
monitors the other servers, `autopilot.py` decides which to replace, and `auto_join.py` admits new
ones.
"""
