"""The harness of one server without sockets."""
