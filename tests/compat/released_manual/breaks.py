"""What the last release's manual shows, and this version breaks on purpose. A release empties both tables.

Each value is a quotation from the line of the changelog that gives the upgrade step.
"""

NAMES: dict[str, str] = {}
"""The keys are names as `test_names.py` reports them."""

EXAMPLES: dict[str, str] = {}
"""The keys are examples as `test_examples.py` reports them."""
