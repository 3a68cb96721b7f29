"""Operating system integration: child processes, logging, files, free space, SQLite's
errors, the service manager and cgroups."""
