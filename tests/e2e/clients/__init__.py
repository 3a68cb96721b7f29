"""The contract of the library: one set of cases for all four clients, under each fault.

    pytest tests/e2e/clients                   # everything
    pytest tests/e2e/clients -k quorum_lost    # one round

A *case* (`cases/`) is written once, as a coroutine; `facade.py` gives the clients for threads the same interface.
A *trial* is one case with one client. A *round* (`rounds.py`) runs all trials concurrently through one occurrence of
a fault (`faults.py`), on three servers with access control (`deployment.py`). Each trial is a test result of its own.

`test_conditions.py` takes each view and recipe (`subjects.py`) through a missing permission, a lost one and a fork.

The errors that a client may raise are read from the table in docs/reference/python-clients.md (`differences.py`).
"""
