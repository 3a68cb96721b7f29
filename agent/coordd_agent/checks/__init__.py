"""The agent's health checks.

Each kind of check has a function with its name, which runs the check once and returns an `Outcome`.
`schedule.py` decides when it runs. Two kinds need no such function: TTL checks, where the service
reports its status, and aliases, which copy the status of another service (`services/alias_check.py`).
"""
