"""Tests with gigabytes of state."""
