"""Host name resolution and DNS queries, for all programs."""
