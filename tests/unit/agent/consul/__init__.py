"""The agent's HTTP API: asked by programs and libraries that nobody here wrote."""
