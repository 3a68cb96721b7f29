"""Feature levels, which keep servers of different versions compatible (rule 95).

Each kind of command belongs to the level at which it was added. A version of coordd supports all
levels from 1 to `SUPPORTED`. The cluster has one *active* level, which is part of the replicated
state:

    s1 and s2 support 7, s3 supports 6     the active level is 6
    s3 is upgraded                         the leader logs RaiseFeatureLevel(7)

A command above the active level is not proposed, because a server that can't read it would have to
stop. The active level never falls.

To add a kind of command, a field, a limit, or anything else that decides what a command does:

1. Raise `SUPPORTED` by one, unless the newest level was never in use. Levels that have been in
   use never change (docs/upgrade.md lists them).
2. Base a new kind on the shape of that level (`shapes.py`). Mark a new field with
   `since(level)` (`versioned_fields.py`).
3. Where old commands now apply differently, ask `rows.feature_level` and keep the old way for
   older logs.
4. Record the log of the new level: `python -m tests.unit.state.recording`.
"""

from typing import get_args

from coordd.messages.command import Command
from coordd.messages.versioned_fields import fields_level

FIRST = 1
SUPPORTED = 13
"""The highest level that this version knows. Read it as `levels.SUPPORTED`: tests raise it."""
NAMES = 7
"""From this level on, addresses in the cluster's configuration may have host names."""

INTRODUCED: dict[type, int] = {kind: kind.introduced for kind in get_args(Command)}
"""The level of each kind of command, taken from its base class (`shapes.py`)."""


def level_of(command: Command) -> int:
    """Return the active level that a cluster must have for this command."""
    return max(INTRODUCED[type(command)], fields_level(command))
