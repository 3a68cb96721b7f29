"""Tests of the server: its parts alone, and together over a real log and state with scripted peers."""
