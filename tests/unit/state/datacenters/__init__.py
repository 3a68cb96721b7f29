"""Tests of `state.datacenters`."""
