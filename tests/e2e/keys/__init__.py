"""Keys with real servers and agents: writes, changes and etcd's API."""
