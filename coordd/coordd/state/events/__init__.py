"""User events, and the timeline of cluster changes."""
