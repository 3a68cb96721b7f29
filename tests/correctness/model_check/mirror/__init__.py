"""A search through all orders of events while two clusters copy a prefix from each other."""
