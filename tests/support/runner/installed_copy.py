"""Detects an outdated installation, against which the tests would miss every change of the source."""

import filecmp
import functools
from importlib.util import find_spec
from pathlib import Path

__all__ = ["find_difference"]

ROOT = Path(__file__).parents[3]
SOURCES = {"coordd": ROOT / "coordd", "coordd_agent": ROOT / "agent", "coordd_cli": ROOT / "cli"}


@functools.cache
def find_difference() -> str | None:
    """Return advice if an installed file differs from the source, or else None."""
    for package, directory in SOURCES.items():
        spec = find_spec(package)
        if spec is None or spec.origin is None or (installed := Path(spec.origin).parents[1]) == directory:
            continue
        for source in (directory / package).rglob("*.py"):
            copy = installed / source.relative_to(directory)
            if not copy.exists() or not filecmp.cmp(source, copy, shallow=False):
                return (
                    f"{source.relative_to(ROOT)} is not what is installed: `make dev` makes an installation that follows "
                    "the source, `make test` reinstalls it"
                )
    return None
