"""Tests of `coordd.testing`."""
