"""Real agents and their services, in the life of a host."""
