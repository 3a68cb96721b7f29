"""The simulated environment of a server: time, network, threads and disk."""
