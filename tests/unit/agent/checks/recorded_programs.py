"""Stand-ins for `docker` and `systemctl` that replay the output and exit codes of the real programs."""

import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple


class Reply(NamedTuple):
    code: int = 0
    stdout: str = ""
    stderr: str = ""


def write_program(path: Path, replies: Mapping[str, Reply]) -> None:
    """Write a program that has a reply for each of these command lines, and fails on any other."""
    cases = "".join(
        f"{shlex.quote(arguments)}) printf %s {shlex.quote(stderr)} >&2; printf %s {shlex.quote(stdout)}; exit {code} ;;\n"
        for arguments, (code, stdout, stderr) in replies.items()
    )
    path.write_text(f'#!/bin/sh\ncase "$*" in\n{cases}esac\necho "not recorded: $*" >&2; exit 99\n')
    path.chmod(0o755)


def _container(executed: Reply, running: str, status: str, warning: str = "") -> dict[str, Reply]:
    return {
        "exec c1 check": executed._replace(stderr=warning + executed.stderr),
        "inspect --format {{.State.Running}} c1": Reply(0, f"{running}\n", warning),
        "inspect --format {{.State.Status}} c1": Reply(0, f"{status}\n", warning),
    }


def _refusal(reason: str) -> Reply:
    return Reply(1, stderr=f"Error response from daemon: Container c1 {reason}\n")


_NO_DAEMON = "Cannot connect to the Docker daemon at unix:///var/run/docker.sock. Is the docker daemon running?\n"
_NO_CONFIG = "WARNING: Error loading config file: open .docker/config.json: permission denied\n"
_EMULATED = "Emulate Docker CLI using podman. Create /etc/containers/nodocker to quiet msg.\n"
_IMPROPER = Reply(255, stderr="Error: can only create exec sessions on running containers: container state improper\n")

DOCKER = {
    "check passes": _container(Reply(0), "true", "running"),
    "check warns": _container(Reply(1), "true", "running"),
    "check fails": _container(Reply(2), "true", "running"),
    "check warns, unreadable config": _container(Reply(1), "true", "running", _NO_CONFIG),
    "created": _container(_refusal("is not running"), "false", "created"),
    "stopped": _container(_refusal("is not running"), "false", "exited"),
    "paused": _container(_refusal("is paused, unpause the container before exec"), "true", "paused"),
    "restarting": _container(_refusal("is restarting, wait until the container is running"), "true", "restarting"),
    "missing": {
        "exec c1 check": Reply(1, stderr="Error: No such container: c1\n"),
        "inspect --format {{.State.Status}} c1": Reply(1, "\n", "Error: No such object: c1\n"),
    },
    "no daemon": {"exec c1 check": Reply(1, stderr=_NO_DAEMON)},
    "podman, check warns": _container(Reply(1), "true", "running", _EMULATED),
    "podman, stopped": _container(_IMPROPER, "false", "exited", _EMULATED),
    "podman, paused": _container(_IMPROPER, "false", "paused", _EMULATED),
}
"""Recorded from Docker 20.10.24 with the clients 20.10.24 and 28.2.2, and from the `docker` of Debian's podman-docker
4.3.1. Only names, ids and paths were replaced."""


def _unit(load: str, active: str, sub: str) -> Reply:
    return Reply(0, f"LoadState={load}\nActiveState={active}\nSubState={sub}\n")


_UNITS = {
    "running": _unit("loaded", "active", "running"),
    "oneshot": _unit("loaded", "active", "exited"),
    "reloading": _unit("loaded", "reloading", "reload"),
    "starting": _unit("loaded", "activating", "start-pre"),
    "crashing": _unit("loaded", "activating", "auto-restart"),
    "stopping": _unit("loaded", "deactivating", "stop"),
    "stopped": _unit("loaded", "inactive", "dead"),
    "failed": _unit("loaded", "failed", "failed"),
    "invalid": _unit("bad-setting", "inactive", "dead"),
    "masked": _unit("masked", "inactive", "dead"),
    "masked-while-running": _unit("masked", "active", "running"),
    "deleted-while-running": _unit("not-found", "active", "running"),
    "absent": _unit("not-found", "inactive", "dead"),
    "tpl@": Reply(
        1, stderr="Failed to get properties: Unit name tpl@.service is neither a valid invocation ID nor unit name.\n"
    ),
    "no-systemd": Reply(
        1,
        stderr="System has not been booted with systemd as init system (PID 1). Can't operate.\n"
        "Failed to connect to bus: Host is down\n",
    ),
}
SYSTEMCTL = {f"show --property=LoadState,ActiveState,SubState -- {name}": reply for name, reply in _UNITS.items()}
"""Recorded from systemd 252. Each unit is named after its situation."""
