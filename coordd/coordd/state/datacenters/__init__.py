"""Joined datacenters, and the prefixes mirrored between them."""
