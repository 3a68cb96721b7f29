"""A legacy shim at the guard's path in commits 7b237d0 and 6a3db44. Do not move or remove this file.

A `coordctl lock` of such a version runs it when it gets its lock, which may be long after an upgrade.
Its arguments are those of `coordd/guarded.py`, except that 7b237d0 passes no REPORT.
"""

import os
import sys

if __name__ == "__main__":
    arguments = sys.argv[1:]
    if arguments[0] == "watch" and not arguments[2].isdigit():
        report = os.open(os.devnull, os.O_WRONLY)
        os.set_inheritable(report, True)
        arguments.insert(2, str(report))
    guard = os.path.join(os.path.dirname(os.path.dirname(__file__)), "coordd", "guarded.py")
    os.execv(sys.executable, [sys.executable, "-I", "-S", guard, *arguments])  # noqa: S606 - no shell is wanted
