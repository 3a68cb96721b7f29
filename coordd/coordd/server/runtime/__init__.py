"""Runtime support for a server: sizing to disk and memory, threads, child processes and metrics."""
