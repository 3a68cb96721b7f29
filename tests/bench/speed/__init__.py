"""Compares coordd's throughput with etcd's and Consul's: `python -m tests.bench.speed`."""
