"""The commands `watch` and `template`."""
