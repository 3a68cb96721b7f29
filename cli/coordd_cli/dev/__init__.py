"""Clusters on one host: `coordctl dev` and `coordctl demo`."""
