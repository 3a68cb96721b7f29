"""Tests of the client library: its core without sockets, and both clients against a scripted server."""
