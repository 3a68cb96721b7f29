"""Commands that change or replace a stored record.

An update of a token or policy keeps the fields that it does not name. A write of a key, a service or
a datacenter's offer replaces the whole record, so the command names what was removed, and says how
to restore it. `tests/e2e/processes/test_cli_updates.py` has a row for each such command.
"""
