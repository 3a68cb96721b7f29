"""Checks that what the last release's manual shows still works (docs/dev/change.md, "Changing released behaviour").

`test_names.py` looks up each name in this checkout. `test_examples.py` runs the examples of the guides on the release
and on this checkout, and compares the exit codes. `breaks.py` lists the intended differences.
"""
