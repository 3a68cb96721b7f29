"""Finds the member that an operator means."""

from coordd.errors import NotFoundError
from coordd.types import Configuration, Member, ServerId


def find_member(configuration: Configuration | None, name: str) -> Member:
    member = configuration and (configuration.member(ServerId(name)) or configuration.named(name))
    if not member:
        raise NotFoundError(f"no server {name} in the configuration")
    return member
