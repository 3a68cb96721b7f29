"""The exception that ends a run when an invariant does not hold."""


class Violation(BaseException):
    """`number` is the invariant's number in this package's docstring, or 0 for any other failure.

    The class is not an `Exception`, because a server would catch that and fail only the current request.
    """

    def __init__(self, number: int, text: str, **facts: object) -> None:
        self.number = number
        shown = ", ".join(f"{name}={value}" for name, value in facts.items())
        super().__init__(f"invariant {number}: {text} ({shown})" if shown else f"invariant {number}: {text}")


def check(condition: bool, number: int, text: str, **facts: object) -> None:
    if not condition:
        raise Violation(number, text, **facts)
