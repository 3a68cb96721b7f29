"""Commands for events and the timeline."""
