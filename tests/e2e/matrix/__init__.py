"""The feature matrix: each feature that users rely on goes through each event that happens to clusters.

The features are in `features.py`, the events in `events.py`, and documented changes of the outcome in `accepted.py`.
All are scripts, which `steps.py` runs on real servers and agents. Drills run the manual's procedures
(`procedures.py`) on clusters in different initial states (`initial_states.py`).

All features that need the same kind of cluster share one for each event (`plan.py`).

A new feature or event needs a row, and a feature also a pattern in `SHOWN`. Its observation must be stable, so indexes
and times are omitted. If a program holds the feature, `meanwhile` ends the holder and `free` is the next user's
commands. That adds a second row, in which the holder dies during the event.
"""
