"""A request that is sent to both sides."""

from typing import Any, NamedTuple

__all__ = ["Step"]


class Step(NamedTuple):
    """A request with placeholders in its path and body.

    `{name}` is an id that the same side returned earlier (see `keep`), and `{index}` the highest index of its last
    response. `{run}` is unique to the run, because a lock delay outlasts it.
    """

    method: str
    """An HTTP method, or DNS (see `questions.ask`)."""
    path: str
    """The path after /v1/, with its parameters."""
    body: Any = None
    """Sent as JSON; bytes as they are, None as no body."""
    keep: str = ""
    """Remember the answer's `ID`, or `AccessorID`, under this name."""
    headers: tuple[tuple[str, str], ...] = ()
    only_names: bool = False
    """Compare only the status, and the names of the objects in a successful response."""
    settles: bool = False
    """The response depends on anti-entropy, so only a lasting difference counts."""
    unordered: bool = False
    """The response's lists have no defined order."""

    def __str__(self) -> str:
        path = self.path if self.method == "DNS" else f"/v1/{self.path}"
        body = "" if self.body is None else f" {self.body!r}"
        return f"{self.method} {path}{body}" + "".join(f" {name}: {value}" for name, value in self.headers)
