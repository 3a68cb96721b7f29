"""Loads the agent's configuration at startup, for `--check` and on reload. A reload applies DNS
settings, certificates and `accept_cluster` immediately. Other settings need a restart."""

import dataclasses
import logging
import os
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from coordd.errors import ConfigError, StorageError
from coordd.processes.audit_file import require_writable
from coordd.processes.file_access import exposure, is_file
from coordd.settings.config import differences
from coordd.settings.environment import AGENT, load_settings
from coordd_agent.access.tokens import Tokens
from coordd_agent.catalog.locality import local_location
from coordd_agent.checks.tls import require_usable
from coordd_agent.cluster_client import first_servers
from coordd_agent.dns.resolver import Resolver
from coordd_agent.httpserver.tls import Certificates
from coordd_agent.listen_addresses import require_distinct_addresses
from coordd_agent.services.config_warnings import definition_warnings
from coordd_agent.services.file_definitions import apply_files
from coordd_agent.services.registrations import NO_REGISTRATIONS
from coordd_agent.services.services_files import definition_files, read_all
from coordd_agent.services.unused_definitions import UnusedDefinitions, misspelled_blocks
from coordd_agent.settings import AgentSettings, HttpSettings, TlsSettings

log = logging.getLogger(__name__)

RESTART_ONLY = (
    "address",
    "more_addresses",
    "datacenter",
    "domain",
    "token_file",
    "packet_cache_entries",
    "packet_cache_bytes",
)
"""DNS settings that need a restart, because sockets, caches or other components were built from
them."""
REREAD = ("services_dir", "token_file", "dns.token_file", "http.token_file", "etcd.users_dir")
"""Paths whose contents a reload reads again. Another path needs a restart."""
_FILES = ("http.tls.cert_file", "http.tls.key_file", "http.tls.client_ca_file")
_ReadSeeds = Callable[[AgentSettings], dict[str, str]]


def read_settings(file: Path | None) -> AgentSettings:
    """Read the settings for a start or a reload: from the file, if there is one, and from variables.
    Raises: ConfigError."""
    return load_settings(AgentSettings, file, AGENT)


class StartupFiles(NamedTuple):
    """The contents of the files that the settings name."""

    tokens: Tokens
    definitions: list[Path]
    certificates: Certificates | None
    seeds: dict[str, str]


def load_files(settings: AgentSettings, read_seeds: _ReadSeeds = first_servers) -> StartupFiles:
    """Load everything without which the agent can't start, and change nothing. Raises: ConfigError, StorageError."""
    tokens = Tokens(settings)
    require_usable(settings.checks)
    definitions = definition_files(settings.services_dir)
    certificates = Certificates((settings.http or HttpSettings()).tls) if settings.uses_tls else None
    return StartupFiles(tokens, definitions, certificates, read_seeds(settings))


def require_startable(settings: AgentSettings, read_seeds: _ReadSeeds = lambda settings: {}) -> None:
    """Raise ConfigError or StorageError if the agent would not start with these settings. By default
    `secret_file` is not read, because a running agent no longer needs it."""
    load_files(settings, read_seeds)
    require_writable(settings.audit)


def _seeds_if_readable(settings: AgentSettings) -> dict[str, str]:
    """Like `first_servers`, but only warn of a secret that can't be read. It may be installed later, or be
    readable only for the agent's user."""
    with suppress(OSError):
        if settings.secret_file is not None and stat.S_ISFIFO(settings.secret_file.stat().st_mode):
            return {}  # a pipe can be read only once
    try:
        return first_servers(settings)
    except ConfigError as error:
        if not isinstance(error.__cause__, OSError):
            raise
        log.warning("%s; the agent needs it to start", error)
        return {}


def configuration_errors(file: Path | None, with_files: bool = True) -> list[str]:
    """Return the errors in a configuration and its service definitions, each naming its file or
    variable, and log the warnings that the agent would log. Without `with_files`, only the settings
    are validated."""
    try:
        settings = load_settings(AgentSettings, file, AGENT)
        if not with_files:
            return []
        require_startable(settings, _seeds_if_readable)
        require_distinct_addresses(settings)
    except (ConfigError, StorageError) as error:
        return [str(error)]
    join = settings.join_token_file  # it is read only to enrol, and may have been deleted since
    if join is not None and (problem := exposure(join)):
        log.warning("%s", problem)
    if join is not None and os.access(join, os.F_OK) and not os.access(join, os.R_OK):
        log.warning("join_token_file %s can't be read, so the agent can't enrol: change its owner", join)
    return definition_errors(settings.services_dir, UnusedDefinitions(file, settings))


def definition_errors(path: Path | None, unused: UnusedDefinitions | None = None) -> list[str]:
    """Return the errors in a file or directory of service definitions, and log its warnings."""
    try:
        files = read_all([path] if path is not None and is_file(path) else definition_files(path))
    except ConfigError as error:
        return [str(error)]
    registered, refused = apply_files(NO_REGISTRATIONS, files.contents, files.errors)
    for warning in definition_warnings(registered):
        log.warning("%s", warning)
    errors = [f"{file}: {reason}" for file, reason in sorted({**files.errors, **refused}.items())]
    return [*errors, *(unused.errors(registered) if unused else misspelled_blocks(registered))]


class SettingsFile:
    def __init__(
        self, started: AgentSettings, read: Callable[[], AgentSettings], node: str, resolver: Resolver
    ) -> None:
        """`read` returns the current settings, or raises ConfigError."""
        self._started = started
        self._last = started
        self._read = read
        self._node = node
        self._resolver = resolver

    @property
    def last_read(self) -> AgentSettings:
        return self._last

    @property
    def tls(self) -> TlsSettings | None:
        """Return the TLS settings as last read, or None if no listener in the file uses them."""
        http = self._last.http
        return http.tls if http is not None and self._last.uses_tls else None

    @property
    def accept_cluster(self) -> str:
        return self._last.accept_cluster

    def reload(self) -> None:
        """Reread the file and apply its settings. Raises: ConfigError or StorageError if the agent
        would not start with it, in which case nothing has changed."""
        new = self._read()
        if new != self._started:
            require_startable(new)
        before, self._last = self._last, new
        if [key for key in differences(before, new) if is_reloadable(key)]:
            kept = {name: getattr(self._started.dns, name) for name in RESTART_ONLY}
            here = local_location(self._node, self._started, new.dns.zone_key)
            self._resolver.reconfigure(dataclasses.replace(new.dns, **kept), here)
        if unused := [key for key in differences(self._started, new) if not is_reloadable(key)]:
            log.warning("changed in the file, but used only after a restart: %s", " ".join(unused))


def is_reloadable(key: str) -> bool:
    """Return whether a reload applies a change of the setting with this dotted key."""
    table, _, name = key.partition(".")
    return key in (*_FILES, "accept_cluster") or (table == "dns" and name not in RESTART_ONLY)
