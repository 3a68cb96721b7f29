"""The cluster that docs/install.md sets up, and a shell that runs the manual's commands on it."""
