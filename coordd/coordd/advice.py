"""Builds the commands that messages print as advice."""
