"""Measures large states, live watches and idle clusters beside etcd and Consul: `python -m tests.bench.workloads`."""
