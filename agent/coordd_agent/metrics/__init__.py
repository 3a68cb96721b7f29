"""Declares the metrics of servers and agents, and exports them in Prometheus' format."""
