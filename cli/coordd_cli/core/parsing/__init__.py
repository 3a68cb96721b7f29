"""Command-line parsing: command groups, options, values, suggestions and completion."""
