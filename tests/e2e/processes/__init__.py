"""Servers as processes: their start, signals, logs and ports."""
