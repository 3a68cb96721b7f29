"""`coordctl sql`: query a server's files, or a copy of them, with SQL."""

import csv
import re
import sys
from pathlib import Path
from typing import Annotated, Any

import typer

from coordd.errors import CoorddError, NotFoundError
from coordd.processes.file_access import exists
from coordd_cli.core.call import Call, UsageError, command
from coordd_cli.core.parsing.values import duration
from coordd_cli.core.render import as_object, visible

_FORMULAS = tuple(
    "=+-@\N{FULLWIDTH EQUALS SIGN}\N{FULLWIDTH PLUS SIGN}\N{FULLWIDTH HYPHEN-MINUS}\N{FULLWIDTH COMMERCIAL AT}"
)
_DEFAULT_ROWS = 1000
_NUMBER = re.compile(r"[+-]?[0-9]+([.,][0-9]+)?")


@command
def sql(
    call: Call,
    query: Annotated[str | None, typer.Argument(help="A SELECT statement. Omit it to list the tables.")] = None,
    file: Annotated[
        Path | None,
        typer.Option(
            "--file",
            metavar="PATH",
            help="A server's data directory, or a copy of its state or log; COORD_DATA_DIR or /var/lib/coordd by default.",
        ),
    ] = None,
    log: Annotated[
        bool, typer.Option("--log", help="Query the Raft log (the view `log`) instead of the state.")
    ] = False,
    schema: Annotated[bool, typer.Option("--schema", help="Print the schema as SQL.")] = False,
    as_csv: Annotated[bool, typer.Option("--csv", help="Print rows as CSV.")] = False,
    rows: Annotated[
        int | None,
        typer.Option(
            min=1,
            help=f"Maximum number of rows to print. If omitted, more than {_DEFAULT_ROWS} is an error, except with --csv.",
        ),
    ] = None,
    within: Annotated[int, duration("Query timeout.", default="10s", is_maximum=True)] = 10_000,
) -> None:
    """Secrets, and ids that work like secrets, are shown as null. You need permission to read the files, but no token."""
    from coordd import inspection

    if schema and query:
        raise UsageError("--schema can't be combined with a query")
    path = call.settings.data_dir if file is None else file
    if file is None and not exists(path):
        raise NotFoundError(f"there is no {path}: name the data directory of a server on this host with --file")
    inspection.limit_heap()
    with (inspection.open_log if log else inspection.open_state)(path) as opened:
        if schema:
            print(opened.schema())
            return
        if query is None:
            call.render.rows(opened.tables(), ["name", "rows", "columns"])
            return
        max_rows = rows or (sys.maxsize if as_csv else _DEFAULT_ROWS)
        result, more = opened.query(query, seconds=within / 1000, rows=max_rows)
    if as_csv:
        _print_csv(result)
    elif result or call.render.json:
        call.render.rows(result, list(result[0]) if result else [], keep_order=True)
    if more and rows is None:
        raise CoorddError(
            f"the output is incomplete: there are more than {_DEFAULT_ROWS} rows; give --rows, --csv or a LIMIT"
        )
    if more:
        call.render.note(f"there are more than {rows} rows: raise --rows, or add a LIMIT")


def _print_csv(rows: list[dict[str, Any]]) -> None:
    if rows:
        writer = csv.writer(sys.stdout, lineterminator="\n")
        writer.writerow(map(_as_text, rows[0]))
        writer.writerows([_csv_cell(cell) for cell in row.values()] for row in rows)


def _csv_cell(value: Any) -> str:
    text = visible(as_object(value))
    if isinstance(value, float) and float(text) != value:  # `visible` rounds
        return repr(value)
    return _as_text(text) if isinstance(value, str | bytes) else text


def _as_text(text: str) -> str:
    """Add an apostrophe where it keeps a spreadsheet from running a formula such as `=HYPERLINK(…)`."""
    return f"'{text}" if text[:1] in _FORMULAS and not _NUMBER.fullmatch(text) else text
