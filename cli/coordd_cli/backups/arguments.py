"""Arguments that `backup`, `operator recover` and `setup cluster --restore` share."""

from typing import Annotated

import typer

WrongClock = Annotated[
    bool,
    typer.Option(
        "--lower-indexes",
        help="Proceed even if this host's clock seems wrong, so that fencing tokens may be issued again.",
    ),
]
