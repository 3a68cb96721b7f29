"""Two teams on one cluster, as docs/teams.md describes."""
