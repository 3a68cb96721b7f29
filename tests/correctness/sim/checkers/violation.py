"""What ends a run: one of the numbered invariants does not hold."""

__all__ = ["Violation", "check"]


class Violation(BaseException):
    """`number` is that of the project's list of 17; 0: none of those. No `Exception`: a server answers those as faults of one
    request."""

    def __init__(self, number: int, text: str, **facts: object) -> None:
        self.number = number
        shown = ", ".join(f"{name}={value}" for name, value in facts.items())
        super().__init__(f"invariant {number}: {text} ({shown})" if shown else f"invariant {number}: {text}")


def check(condition: bool, number: int, text: str, **facts: object) -> None:
    if not condition:
        raise Violation(number, text, **facts)
