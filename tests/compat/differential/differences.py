"""Where two answers differ."""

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
    """None where Consul breaks the connection off: it has failed, and there is nothing to be like."""
    return [] if not consul.status and coordd.status else _between("", consul._asdict(), coordd._asdict())


def _between(where: str, consul: Any, coordd: Any) -> list[Difference]:
    if isinstance(consul, dict) and isinstance(coordd, dict):
        return [
            found
            for name in sorted({*consul, *coordd})
            for found in _between(f"{where}.{name}", consul.get(name, _MISSING), coordd.get(name, _MISSING))
        ]
    if isinstance(consul, list) and isinstance(coordd, list) and len(consul) == len(coordd):
        pairs = zip(consul, coordd, strict=True)
        return [found for place, pair in enumerate(pairs) for found in _between(f"{where}[{place}]", *pair)]
    same = consul == coordd and type(consul) is type(coordd)
    return [] if same else [Difference(where.removeprefix("."), consul, coordd)]
