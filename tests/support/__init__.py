"""Helpers for tests of all levels: waiting, ports, disks, certificates and edge-case values."""
