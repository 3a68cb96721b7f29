"""Checkers of a run: invariants, a sequential model, and linearizability."""
