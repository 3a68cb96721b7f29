"""HTTP connections: accepts them, limits them, parses requests and writes replies."""
