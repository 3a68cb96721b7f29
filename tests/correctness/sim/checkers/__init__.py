"""What judges a run: invariants, a plain model, and the order of all answers."""
