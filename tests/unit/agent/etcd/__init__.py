"""Tests of etcd's API on the agent."""
