"""Commands that show and manage the servers and agents of a cluster."""
