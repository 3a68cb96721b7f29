"""Structural comparison of two responses."""

from typing import Any, NamedTuple

from tests.compat.differential.side import Answer

__all__ = ["Difference", "differences"]


class Difference(NamedTuple):
    where: str
    consul: Any
    coordd: Any

    def __str__(self) -> str:
        return f"{self.where}: Consul {self.consul!r}, coordd {self.coordd!r}"


class _Missing:
    def __repr__(self) -> str:
        return "nothing"


_MISSING = _Missing()


def differences(consul: Answer, coordd: Answer) -> list[Difference]:
    """Return the differences, or none if Consul aborted the connection, which is no behaviour to imitate."""
    return [] if not consul.status and coordd.status else _between("", consul._asdict(), coordd._asdict())


def _between(where: str, consul: Any, coordd: Any) -> list[Difference]:
    if isinstance(consul, dict) and isinstance(coordd, dict):
        return [
            difference
            for name in sorted({*consul, *coordd})
            for difference in _between(f"{where}.{name}", consul.get(name, _MISSING), coordd.get(name, _MISSING))
        ]
    if isinstance(consul, list) and isinstance(coordd, list) and len(consul) == len(coordd):
        pairs = zip(consul, coordd, strict=True)
        return [difference for index, pair in enumerate(pairs) for difference in _between(f"{where}[{index}]", *pair)]
    same = consul == coordd and type(consul) is type(coordd)
    return [] if same else [Difference(where.removeprefix("."), consul, coordd)]
