"""The workload of a simulated cluster."""
