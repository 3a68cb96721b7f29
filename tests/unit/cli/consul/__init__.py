"""Tests of importing Consul's settings, state and templates."""
