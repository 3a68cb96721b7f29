"""The feature matrix: each feature that users rely on goes through each event that happens to clusters.

The features are in `features.py`, the events in `events.py`, and intended changes of the outcome in
`accepted.py`. All are lines of text, which `steps.py` runs on real servers and agents.

Drills follow the manual's procedures (`procedures.py`) on clusters with different pasts (`pasts.py`).

A new feature or event needs its row. What a user observes must be stable, so indexes and times are
omitted. If a program holds the feature, `meanwhile` says how that ends, and `free` what the next user
types; that adds a second row, in which the holder dies during the event.
"""
