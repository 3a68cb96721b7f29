"""Snapshots of the state: building, transfer, and resync of a damaged state."""
