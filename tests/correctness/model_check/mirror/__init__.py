"""Model checking of a prefix that two clusters mirror from each other."""
