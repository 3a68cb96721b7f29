"""`coordctl backup`: snapshots, continuous log archiving, off-site copies, and full or partial restore."""
