"""The installed version, loaded lazily, and the daemons' `--version` option."""

import argparse
import functools
import sys
from typing import Any


@functools.cache
def version() -> str:
    import importlib.metadata

    return importlib.metadata.version("coordd")


class ShowVersion(argparse.Action):
    """Prints the program's name and version, and exits with 0."""

    def __init__(self, option_strings: list[str], dest: str) -> None:
        super().__init__(option_strings, dest, nargs=0, help="show the version and exit")

    def __call__(self, parser: argparse.ArgumentParser, *_: Any) -> None:
        sys.stdout.write(f"{parser.prog} {version()}\n")
        parser.exit()
