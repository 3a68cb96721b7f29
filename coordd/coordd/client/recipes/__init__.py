"""The rules of locks, elections, queues and other recipes. No I/O: `_async/` has the classes that
run them."""
