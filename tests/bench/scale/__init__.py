"""`python -m tests.bench.scale`: what large fleets, services and states cost the servers.

Costs are CPU time of all threads of a process, and bytes sent to clients. The servers are the real
program with a few counters (`server.py`). Agents are simulated, since a machine can't run thousands
of real ones (`agents.py`). Each case is a generator of table rows.
"""
