"""The reference pages, and the function that generates each."""

from pathlib import Path

from tests.reference import cli, http, limits, metrics, python, settings, sql

DIRECTORY = Path(__file__).parents[2] / "docs" / "reference"
PAGES = {
    "settings": settings.page,
    "cli": cli.page,
    "http": http.page,
    "limits": limits.page,
    "metrics": metrics.page,
    "python": python.page,
    "sql": sql.page,
}
