"""Operating system integration: child processes, logging, files, the service manager and
cgroups."""
