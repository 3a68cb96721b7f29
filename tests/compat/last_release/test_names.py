"""The comparison of names reports each kind of loss, and accepts compatible changes."""

from collections.abc import Callable

import msgspec
import pytest

from tests.compat.last_release.names import arguments_of, compare_arguments, find_losses


@pytest.mark.parametrize(
    ("new", "reasons"),
    [
        (lambda a, b=0, c=0: 0, []),
        (lambda *args, **kwargs: 0, []),
        (lambda a: 0, ["lost the argument b"]),
        (lambda a, c=0: 0, ["lost the argument b"]),
        (lambda a, b=0, /: 0, ["lost the argument a", "lost the argument b"]),
        (lambda a, *, b=0: 0, ["moved the argument b"]),
        (lambda a, b: 0, ["requires b"]),
        (msgspec.defstruct("Row", ["a", "c", ("b", "Undefined", 0)]), ["moved the argument b", "requires c"]),
    ],
)
def test_arguments_are_compared(new: Callable[..., object], reasons: list[str]) -> None:
    assert list(compare_arguments(arguments_of(lambda a, b=0: 0), arguments_of(new), {})) == reasons


def test_only_the_outermost_missing_name_is_reported() -> None:
    lost = ["coordd.gone", "coordd.backoff:Gone", "coordd.backoff:Backoff.gone"]
    released = dict.fromkeys([*lost, "coordd.gone:name", "coordd.backoff:Gone.member", "coordd.pause:Pause.spread"])
    released["coordd.pause:Pause"] = arguments_of(lambda least, most: 0)
    assert list(find_losses(released)) == [f"{name} is missing" for name in lost]
