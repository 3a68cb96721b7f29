"""A legacy entry point: the guard's path up to feature level 8. Do not move or remove this file.

A `coordctl lock` or `coordctl elect` of such a version runs it when it gets its lock, which may be
long after an upgrade. Its arguments are those of `processes/guarded.py`, without GRACE.
"""

import os
import sys

if __name__ == "__main__":
    arguments = sys.argv[1:]
    if arguments[0] == "watch":
        arguments.insert(3, "0")
    guard = os.path.join(os.path.dirname(__file__), "processes", "guarded.py")
    os.execv(sys.executable, [sys.executable, "-I", "-S", guard, *arguments])  # noqa: S606 - no shell is wanted
