"""Measures what one bad server or link costs the clients of coordd, etcd and Consul. docs/reference/benchmarks.md has the method.

A trial (`trial.py`) puts one product (`products.py`) on a new network (`network.py`), runs the load on each client
host (`client.py`), and injects one fault (`faults.py`). `results.py` turns the clients' events into the table.
"""
