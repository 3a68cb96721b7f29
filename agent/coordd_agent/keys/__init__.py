"""Keys on the change stream, for both APIs: `feeds.py` receives the writes to key ranges, and
`replicas.py` answers reads from them."""
