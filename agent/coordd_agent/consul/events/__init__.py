"""User events and the timeline, over HTTP."""
