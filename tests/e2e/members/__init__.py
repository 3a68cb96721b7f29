"""Real servers bootstrap a cluster, move, die and are replaced."""
