"""The growth test: the cost of each request on states of size N and 10 N."""
