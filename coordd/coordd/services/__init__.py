"""Field schemas for services, nodes and checks, and prepared query evaluation."""
