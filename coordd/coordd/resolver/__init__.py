"""Host name resolution, DNS queries and this host's own addresses, for all programs."""
