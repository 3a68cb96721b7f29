"""Tests of Consul's HTTP API, also with third-party libraries."""
