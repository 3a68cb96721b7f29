"""The age of the agent's views, and how they follow the cluster through faults."""
