"""Commands that register services and checks, and resolve their names."""
