"""A request that both are sent."""

from typing import Any, NamedTuple

__all__ = ["Step"]


class Step(NamedTuple):
    """`{name}` in path and body stands for what the side itself answered before, see `keep`; `{index}` for the highest index in the
    last answer that had one, and `{run}` for an id that no run had before: a lock delay outlives its run."""

    method: str
    """Of HTTP; or DNS, see `questions.ask`."""
    path: str
    """Behind /v1/, with its parameters."""
    body: Any = None
    """Sent as JSON; bytes as they are, None as no body."""
    keep: str = ""
    """Remember the answer's `ID`, or `AccessorID`, under this name."""
    headers: tuple[tuple[str, str], ...] = ()
    only_names: bool = False
    """Compare the status and which things a good answer names, and nothing else."""
    settles: bool = False
    """It shows what an agent tells the servers in its own time: only a difference that stays is one."""
    unordered: bool = False
    """Its lists come in any order."""

    def __str__(self) -> str:
        path = self.path if self.method == "DNS" else f"/v1/{self.path}"
        body = "" if self.body is None else f" {self.body!r}"
        return f"{self.method} {path}{body}" + "".join(f" {name}: {value}" for name, value in self.headers)
