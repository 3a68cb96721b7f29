"""Real agents and their services, through the life cycle of a host."""
