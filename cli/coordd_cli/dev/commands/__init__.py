"""The commands `dev` and `demo`."""
