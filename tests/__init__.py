"""The tests, grouped by kind; docs/dev/tests.md describes each group."""
