"""Shared fixtures: ports, disks, certificates, odd values and an in-memory cluster."""
