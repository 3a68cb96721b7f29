"""Runs the last release's tests and the examples of its manual against this checkout.

    python -m tests.compat.last_release --jobs 3
    python -m tests.compat.last_release --part names    # only compares names and signatures: see `names.py`
    python -m tests.compat.last_release --part cli -k test_exit_codes    # pytest gets the unknown options

The release is unpacked from git, so its tests read its own manual. Every program that they start is new: servers,
agents, `coordctl` and the manual's programs. The parts differ in the version that the pytest process imports:

- `library` imports the new source, and the old source is deleted. It has the tests of the library, the manual's
  examples for Python, curl and SQL, and the clients' contract without faults.
- `cli` imports the old source, because its harness is built from a server's internals, which may change. So the new
  `coordctl` talks to the old in-process server. Tests that would only call the old CLI's functions don't run.

`parts.py` lists what runs and what is left out. `plugin.py` adapts the old harnesses, and asserts which version runs.
A failure must be listed in `differences.py`. If a refactoring only breaks an old harness, adapt it in `plugin.py`. If it
breaks a test of internals, leave that test out in `parts.py`.
"""
