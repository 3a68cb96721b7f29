"""Runs a host's script checks once as the agent will: by its own code, as its user, and in the sandbox of its unit."""

import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from coordd.errors import CoorddError
from coordd.processes.children import program
from coordd.settings.config import read_text
from coordd_cli.core import progress
from coordd_cli.core.layout import AGENT, File
from coordd_cli.core.render import listed
from coordd_cli.setup import host
from coordd_cli.setup.migration import Summary

TOTAL_S = 60.0
_START_S = 60.0
_OF_THE_DAEMON = (
    *("Exec", "Type", "Restart", "Timeout", "Watchdog", "Notify", "PIDFile", "RemainAfterExit", "Standard"),
    *("StateDirectory", "LogsDirectory", "RuntimeDirectory"),
)
"""Prefixes of the unit's settings that are no part of its sandbox, or would change the host."""


def sandbox(settings: Iterable[tuple[str, str]]) -> list[str]:
    """Return the properties of a transient unit that has the sandbox and the environment of a service."""
    return [f"{key}={value}" for key, value in settings if not key.startswith(_OF_THE_DAEMON)]


def try_scripts(staged: Path, records: Mapping[str, Any], skipped: Collection[str]) -> Iterator[str]:
    """Run the script checks whose ids are not in `skipped`, with the agent's files in `staged`, and yield warnings."""
    request, output, errors = (staged / name for name in (".request", ".output", ".errors"))
    trial = {"skipped": sorted(skipped), "seconds": TOTAL_S}
    for path, text in ((request, json.dumps({**records, "trial": trial})), (output, ""), (errors, "")):
        host.write(File(path, text, 0o600))
    properties = [*sandbox(host.service_settings(AGENT.name)), f"TimeoutStartSec={TOTAL_S + _START_S:g}"]
    properties += [f"StandardInput=file:{request}", f"StandardOutput=file:{output}", f"StandardError=file:{errors}"]
    options = ["--import-consul-records", "--check", "--config", str(staged / AGENT.config.name)]
    try:
        with progress.phase("running the script checks"):
            host.run_once([*program(AGENT.name), *options], properties)
        summary = msgspec.json.decode(read_text(output, "JSON"), type=Summary)
    except (CoorddError, msgspec.MsgspecError) as error:
        yield f"the script checks could not be tried: {read_text(errors, 'text').strip() or error!s:.300}"
        return
    if failed := [f"{id_}: {text}" for id_, text in sorted(summary.failed_scripts.items())]:
        yield listed(
            f"these script checks fail in the sandbox of {AGENT.name}.service, so their services would leave DNS; see"
            " `Script checks` in reference/consul-migration.md:",
            failed,
        )
    if summary.unfinished_scripts:
        yield listed(f"these script checks did not finish within {TOTAL_S:g} s in all:", summary.unfinished_scripts)
