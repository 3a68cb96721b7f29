"""What stands in for the world of a server: time, network, threads and disk."""
