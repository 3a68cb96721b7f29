"""Model checking of the production Raft core: every order of events in a small cluster, within small budgets.

    scopes     the events of each search, and their budgets
    model      states and their successors
    history    the safety properties, beyond those of `tests/support/raft/checks.py`
    canonical  the canonical form by which equal servers are recognized
    search     breadth-first search with symmetry and partial-order reduction
    bugs       planted bugs that the search must find

docs/dev/checkers.md has the results and their limits.
"""
