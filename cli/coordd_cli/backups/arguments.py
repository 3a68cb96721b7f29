"""Arguments that `backup`, `operator recover` and `setup cluster --restore` share."""

from pathlib import Path
from typing import Annotated

import typer

WrongClock = Annotated[
    bool,
    typer.Option(
        "--lower-indexes",
        help="Proceed even if this host's clock seems wrong, so that fencing tokens may be issued again.",
    ),
]


def not_empty(value: str | None) -> str | None:
    """Refuse an empty value, which would select the default: the latest state, any cluster, or the working directory."""
    if value == "":
        raise typer.BadParameter("the value is empty; is a variable not set?")
    return value


def path_argument(value: str) -> Path:
    """Parse a path. `Path("")` is the working directory, so a callback could not detect an empty one."""
    not_empty(value)
    return Path(value)
