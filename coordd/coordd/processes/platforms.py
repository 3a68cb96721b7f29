"""Refuse to run the parts of coordd that need Linux on another system."""

import sys

from coordd.errors import ConfigError


def require_linux(subject: str) -> None:
    """Raise ConfigError, which names `subject`, unless this system is Linux."""
    if sys.platform != "linux":
        raise ConfigError(
            f"{subject} needs Linux, but this system is {sys.platform}: use a container or a virtual machine"
        )
