"""Errors that Jinja2 templates and Go templates share."""

from coordd.errors import ConfigError


class UnsetVariableError(ConfigError):
    """A template needs an environment variable that is not set. No retry can succeed."""
