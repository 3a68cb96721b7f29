"""Predict, before anything is changed, which services would drop out of DNS after the migration."""

import grp
import os
import pwd
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal, NamedTuple

from coordd.processes.advice import shell_command
from coordd.processes.file_access import exists
from coordd_cli.consul.config_files import Definitions, Instance
from coordd_cli.consul.output_files import SERVICE_USER, NewFile

_DOCKER = Path("/var/run/docker.sock")
_FORBIDDEN_SCRIPT = ': set checks.scripts = "files"'
"""Part of the agent's error for a script check that may not run."""


class Risk(NamedTuple):
    """A service that DNS would no longer answer, the file that defines it, and the reason."""

    service: str
    file: str
    reason: str


class AgentTokens(NamedTuple):
    """The tokens with which an agent registers its node and services, and their permissions in
    Consul."""

    may_write: Callable[[str, Literal["node", "service"], str], bool | None]
    """Returns whether the token with this secret may write this node or service. None: unknown."""
    own: str
    """Secret of the agent's own token."""
    node: str
    services: str
    """Secret of the token for services that have none. Empty if that is the agent's own."""


def risks(
    agent: Mapping[str, Any],
    definitions: Sequence[Definitions],
    permissions: AgentTokens | None,
    registered: Mapping[str, str],
) -> Iterator[Risk]:
    """Yield services that could not be registered, whose checks would fail, or that no file
    defines. `registered` has those at Consul's agent, by id."""
    scripts = "checks" in agent and agent["checks"].get("scripts", "off") != "off"
    if permissions and permissions.may_write(permissions.own, "node", permissions.node) is False:
        token = "its token" if permissions.own else "it has no token, and the anonymous token"
        advice = "set `acl.tokens.agent` in Consul's files to a token with node:write, before you import them"
        yield Risk("all of this host", "agent.toml", f"{token} may not register the node {permissions.node}: {advice}")
    for definition in definitions:
        for instance in definition.instances():
            name = instance.name or "all of this host"
            yield from (Risk(name, definition.file.name, reason) for reason in _reasons(instance, scripts, permissions))
    defined = {instance.id for definition in definitions for instance in definition.instances()}
    for name in sorted({name for id_, name in registered.items() if id_ not in defined}):
        yield Risk(name, "", "no file defines it: it must be registered over HTTP again")
    for key, path in agent.get("http", {}).get("tls", {}).items():
        if key.endswith("_file") and (problem := _unreadable_file(path)):
            yield Risk("the HTTPS API", "agent.toml", f"{path}: {problem}")
    for key, path in agent.get("checks", {}).items():
        if key.endswith("_file") and (problem := _unreadable_file(path)):
            yield Risk("all of this host", "agent.toml", f"`checks.{key}` is {path}: {problem}")


def _unreadable_file(path: str) -> str:
    """Like `_unreadable`, for a setting. A relative path names a file beside agent.toml, which `validated` checks."""
    problem = _unreadable(Path(path)) if os.path.isabs(path) else ""
    return f"{problem}; {_group_advice(Path(path))}" if problem and os.path.exists(path) else problem


def _group_advice(path: Path) -> str:
    """Advise a group that the file keeps when configuration management or a renewal restores its owner."""
    for about in (each.stat() for each in (path, *path.parents)):
        with suppress(KeyError):
            if gid := about.st_gid or pwd.getpwuid(about.st_uid).pw_gid:
                command = shell_command("usermod -aG {} {}", grp.getgrgid(gid).gr_name, SERVICE_USER)
                return f"run `{command}`, and let that group read the file, also after each renewal"
    return f"let the group {SERVICE_USER} read the file, also after each renewal"


def overridden_tags(definitions: Iterable[Definitions], current: Mapping[str, Sequence[str]]) -> Iterator[Risk]:
    """Yield the services whose tags in Consul differ from their file's. `current` has the tags by service id."""
    for definition in definitions:
        for instance in definition.instances():
            if instance.name and set(tags := current.get(instance.id, instance.tags)) != set(instance.tags):
                reason = (
                    f"{instance.id} has the tags [{', '.join(tags)}] in Consul, but would get those of its file,"
                    f" [{', '.join(instance.tags)}]: edit the file, or override the tags again"
                )
                yield Risk(instance.name, definition.file.name, reason)


def script_warnings(definitions: Iterable[Definitions]) -> Iterator[str]:
    programs = {program for each in definitions for instance in each.instances() for program in instance.programs}
    if scripts := sorted(programs - {"docker"}):
        yield (
            f"script checks will run as the user {SERVICE_USER}, in the sandbox of coordd-agent.service, so they can't"
            f" use Consul's capabilities, its unit's variables, or files that only its user may read: check {', '.join(scripts)}"
        )


def validated(
    files: Iterable[NewFile], directory: Path, validate: Callable[[Path], tuple[list[str], list[str]]]
) -> tuple[list[Risk], list[str]]:
    """Return the errors that the new agent would report for these files, which are meant for
    `directory`, and its warnings. `validate` runs the agent's validation in a temporary directory."""
    with TemporaryDirectory() as name:
        temporary = Path(name)
        (temporary / "services.d").mkdir()
        for new_file in files:
            path = temporary / new_file.path.relative_to(directory)
            path.touch(new_file.mode)
            path.write_text(new_file.content, encoding="utf-8")
        errors, warnings = validate(temporary / "agent.toml")
    refused = []
    for problem in errors:
        if _FORBIDDEN_SCRIPT in problem:  # the agent loads the file, and `risks` names the service
            warnings.append(problem)
            continue
        its_own, _, of_file = problem.partition(f"{temporary}/")
        file, _, reason = ("agent.toml", "", its_own) if its_own else of_file.partition(": ")
        service = "all of this host" if file == "agent.toml" else f"all of {file}"
        refused.append(Risk(service, Path(file).name, reason.replace(f"{temporary}/", "")))
    return refused, [warning.replace(f"{temporary}/", "") for warning in warnings]


def _reasons(instance: Instance, scripts: bool, permissions: AgentTokens | None) -> Iterator[str]:
    for program in instance.programs:
        if not scripts:
            yield f'a check runs {program}, and `checks.scripts` is "off": set it to "files" in agent.toml'
        elif program == "docker" and (problem := _unreadable(_DOCKER)):
            yield f"a check looks into a container by {_DOCKER}: {problem}"
        elif program != "docker" and (problem := _not_runnable(program)):
            yield f"a check runs {program}: {problem}"
    if permissions and instance.name:
        # If a service's own token may not register it, the agent's token is tried.
        secrets = (instance.token or permissions.services or permissions.own, permissions.own)
        if all(permissions.may_write(secret, "service", instance.name) is False for secret in secrets):
            yield "no token that the agent has may register it: service:write is missing"


def _not_runnable(program: str) -> str:
    resolved = shutil.which(program)
    if resolved is None and not exists(Path(program)):
        return "there is no such program"
    return _unreadable(Path(resolved or program), stat.S_IXUSR | stat.S_IRUSR)


def _unreadable(path: Path, wanted: int = stat.S_IRUSR) -> str:
    """Return why the user of the packaged services can't use a file, or ""."""
    try:
        user = pwd.getpwnam(SERVICE_USER)
        uid, groups = user.pw_uid, {user.pw_gid, *os.getgrouplist(SERVICE_USER, user.pw_gid)}
    except KeyError:  # the user does not exist yet, and owns no file
        uid, groups = -1, set()
    try:
        for directory in reversed(path.parents):
            if not _allows(directory.stat(), uid, groups, stat.S_IXUSR):
                return f"the user {SERVICE_USER} may not enter {directory}"
        return "" if _allows(path.stat(), uid, groups, wanted) else f"the user {SERVICE_USER} may not use it"
    except FileNotFoundError:
        return "there is no such file"
    except OSError as error:
        return (error.strerror or str(error)).lower()


def _allows(about: os.stat_result, uid: int, groups: set[int], wanted: int) -> bool:
    """Return whether a file's mode grants this user the `wanted` permissions, given as owner
    bits."""
    shift = 0 if about.st_uid == uid else 3 if about.st_gid in groups else 6
    return about.st_mode & (wanted >> shift) == wanted >> shift
