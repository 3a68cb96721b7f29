"""Plugins that the third-party test suites import."""
