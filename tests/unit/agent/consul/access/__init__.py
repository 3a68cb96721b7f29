"""Tests of Consul's ACL API."""
