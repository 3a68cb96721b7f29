"""A search through every order of events in a small cluster, with the production core. See docs/guarantees.md."""
