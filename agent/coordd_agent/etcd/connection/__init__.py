"""Transports of the etcd API: gRPC over HTTP/2, and the JSON gateway."""
