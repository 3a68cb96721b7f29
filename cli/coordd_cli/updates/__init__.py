"""Warnings for commands that replace a record, and so reset the fields whose options are omitted.

Scripts may rely on such a reset, so it stays. The command names the loss on standard error, and says
how to restore it. `tests/e2e/processes/test_cli_updates.py` has a row for each such command.
"""
