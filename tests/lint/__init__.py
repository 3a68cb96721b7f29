"""The source has its shape, and what the pages name exists."""
