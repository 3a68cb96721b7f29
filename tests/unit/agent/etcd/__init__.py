"""etcd's API on the agent."""
