"""Tests of cluster bootstrap and the join port."""
