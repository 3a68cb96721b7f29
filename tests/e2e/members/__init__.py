"""Real servers found a cluster, move, die and are replaced."""
