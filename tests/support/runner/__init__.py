"""Test selection, allowed skips and leak detection, with their own tests."""
