"""What their suites import."""
