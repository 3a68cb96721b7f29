"""The gateway, each part with the others played by the test."""
