"""Connects the protocol to the outside: ZeroMQ's sockets and HTTP, and their fate in a forked process."""
