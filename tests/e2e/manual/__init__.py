"""The cluster that docs/reference/manual-installation.md sets up, and a shell that runs the manual's commands on it."""
