"""Generates the pages in docs/reference from the code's own tables: `python -m tests.reference`."""
