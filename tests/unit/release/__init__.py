"""Tests of release numbers and of the build in release/."""
