"""Helpers for the event loop: futures, tasks, pacing, and the logging of errors and refusals."""
