"""The agent's copies of cluster state: views of queries, feeds of key ranges, and replicas of keys.

`agent/DESIGN.md` compares their guarantees.
"""
