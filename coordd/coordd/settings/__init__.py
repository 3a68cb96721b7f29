"""Configuration for all programs: loading from files and environment variables, and validation."""
