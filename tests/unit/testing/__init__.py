"""Tests of `coordd.testing`, and of the client library against real servers."""
