"""The rules of locks, elections and queues, and operations that need several requests, such as a
paged list or a backup. No I/O: `_async/` has the classes that run them."""
