"""Tests of joined datacenters, with real servers on both sides."""
