"""The program coordctl: global options, standard streams and process exit."""

import codecs
import errno
import io
import json
import os
import sys
from typing import Annotated

import typer

from coordd.processes.terminal import protect_terminal
from coordd_cli.core.call import (
    AGENT,
    COMPLETE,
    CONSISTENCY,
    DATACENTER,
    OUTPUT,
    SERVERS,
    TIMEOUT,
    TOKEN_FILE,
    remember_options,
)
from coordd_cli.tree import CommandTree

_UNWRITTEN = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)

app = typer.Typer(
    name="coordctl",
    cls=CommandTree,
    no_args_is_help=True,
    context_settings={"help_option_names": ["--help", "-h"]},
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    help="""Service discovery, health, keys and locks.

    All commands have the options below, before or after the command's name.""",
    epilog="""Exit codes: 0 ok, 1 error, 2 usage, 3 not found, 4 denied, 5 no leader, 6 lock lost, 7 outcome unknown,
    8 keys differ (kv sync), 9 not now (can-stop, add-peer), 10 too few voters (can-stop), 11 success not recorded
    (lock --once), 12 a problem (status), 124 timed out.

    Settings are taken from the first place that names them: an option, the environment (COORD_AGENT, COORD_HTTP,
    COORD_SERVERS, COORD_TOKEN, COORD_TOKEN_FILE, COORD_OUTPUT, COORD_TIMEOUT_S, COORD_CONSISTENCY, COORD_DATACENTER,
    COORD_DNS_ADDRESS, COORD_DATA_DIR), ~/.config/coordd/coordctl.toml, /etc/coordd/coordctl.toml. If none names a
    token, the one that `coordctl login` has saved for the destination is used. With COORD_IGNORE_FILES=true, neither
    file is read.""",
)


def _print_version(wanted: bool) -> None:
    if wanted:
        from coordd.version import version

        print(f"coordctl {version()}")
        raise typer.Exit


@app.callback()
def options(
    context: typer.Context,
    agent: AGENT = None,
    servers: SERVERS = None,
    token_file: TOKEN_FILE = None,
    output: OUTPUT = None,
    timeout_s: TIMEOUT = None,
    consistency: CONSISTENCY = None,
    datacenter: DATACENTER = None,
    version: Annotated[
        bool,
        typer.Option("--version", "-v", callback=_print_version, is_eager=True, help="Print the version and exit."),
    ] = False,
) -> None:
    shared = {
        "agent": agent,
        "servers": servers,
        "token_file": token_file,
        "output": output,
        "timeout_s": timeout_s,
        "consistency": consistency,
        "datacenter": datacenter,
    }
    remember_options(context, shared)


def _escaped(error: UnicodeError) -> tuple[str, int]:
    """Replace characters that the terminal lacks by escapes, with which JSON stays valid."""
    assert isinstance(error, UnicodeEncodeError)
    return json.dumps(error.object[error.start : error.end])[1:-1], error.end


def run() -> None:
    protect_terminal()
    if isinstance(sys.stdout, io.TextIOWrapper) and codecs.lookup(sys.stdout.encoding).name != "utf-8":
        codecs.register_error("as in JSON", _escaped)
        sys.stdout.reconfigure(errors="as in JSON")
    if COMPLETE in os.environ:
        from coordd_cli import completion

        sys.exit(completion.answer(typer.main.get_command(app), os.environ[COMPLETE]))
    try:
        try:
            app(prog_name="coordctl")
        finally:
            sys.stdout.flush()
    except OSError as error:
        if error.errno == errno.EPIPE:  # `coordctl kv list | head -1`
            os._exit(1)
        if error.errno not in _UNWRITTEN:
            raise
        print(f"coordctl: the output can't be written: {os.strerror(error.errno).lower()}", file=sys.stderr, flush=True)
        os._exit(1)  # the interpreter's own end would try to write it again
