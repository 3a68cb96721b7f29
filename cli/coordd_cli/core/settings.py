"""The settings of coordctl, and where each of them came from.

Each setting is taken from the first of these places that names it:

1. an option of the command line
2. an environment variable such as COORD_TOKEN_FILE
3. the user's file, ~/.config/coordd/coordctl.toml
4. the system's file, /etc/coordd/coordctl.toml
5. an environment variable of Consul, such as CONSUL_HTTP_ADDR
6. for the token, the login that was saved for the same destination (`core/saved_login.py`)
7. the default

With COORD_IGNORE_FILES=true, neither file is read.

Each source is checked separately, so that an error can name it. A file that does not exist is
no error, but one that can't be read is. An empty environment variable counts as unset, and one
whose name is almost a setting's is an error. Apart from reading the two files, `resolve` is pure.
"""

import os
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from coordd.access.token_file import read_secret, secret_of
from coordd.errors import ConfigError, DeniedError
from coordd.processes.file_access import exists
from coordd.settings.config import (
    ADDRESS,
    PUBLIC_KEY,
    SEED_ADDRESS,
    Format,
    build,
    describe,
    from_string,
    load,
    read_toml,
    setting,
    table,
    without_quotes,
)
from coordd.settings.formats import DESTINATION_VARIABLES, check_client_variables

if TYPE_CHECKING:
    from coordd.client.token_rotation import TokenRotation

PREFIX = "COORD_"
CONSUL = {
    "http": "CONSUL_HTTP_ADDR",
    "http_auth": "CONSUL_HTTP_AUTH",
    "http_ca_file": "CONSUL_CACERT",
    "http_ca_dir": "CONSUL_CAPATH",
    "http_cert_file": "CONSUL_CLIENT_CERT",
    "http_key_file": "CONSUL_CLIENT_KEY",
    "http_server_name": "CONSUL_TLS_SERVER_NAME",
    "http_verify": "CONSUL_HTTP_SSL_VERIFY",
    "token": "CONSUL_HTTP_TOKEN",
    "token_file": "CONSUL_HTTP_TOKEN_FILE",
}
"""Environment variables of Consul's clients, by the setting that they give if nothing else does."""
_CONSUL_HTTPS = "CONSUL_HTTP_SSL"
"""Selects https for an address without a scheme."""
_CONSUL_TENANTS = ("CONSUL_NAMESPACE", "CONSUL_PARTITION")
_IGNORE_FILES = "COORD_IGNORE_FILES"
_OTHER_VARIABLES = (_IGNORE_FILES, "COORD_BACKUP_NO_RECORD")
_TLS_KEYS = ("http_ca_file", "http_ca_dir", "http_cert_file", "http_key_file", "http_server_name")
_USER_RANK, _SYSTEM_RANK, _LOGIN_RANK = 2, 3, 5
"""The positions of the user's file, the system's file and a saved login among the sources."""
SYSTEM_SOCKET = Path("/run/coordd/agent.sock")
LOGIN_PORT = 8550
"""The default port of the redirect address of `coordctl login`."""
DEFAULT_HTTP = "http://127.0.0.1:8500"
"""Where an agent answers HTTP by default, as Consul's does."""


class DamagedLoginError(DeniedError):
    """The file of a saved login has no token."""


class Server(msgspec.Struct, frozen=True):
    """The address of a server, and the public key that the server must prove to have."""

    address: str
    public_key: str

    @classmethod
    def parse(cls, text: str) -> Server:
        address, _, key = text.partition("@")  # the first one: a key may contain the sign
        return cls(address, key)


def _find_server_error(text: str) -> str | None:
    server = Server.parse(text)
    return SEED_ADDRESS.find_error(server.address) or PUBLIC_KEY.find_error(server.public_key)


SERVER = Format(
    "ADDRESS@PUBLICKEY, such as 10.0.0.1:8311@ and the 40 characters of the server's key", _find_server_error
)


@table
class CliSettings:
    agent: Path | None = setting("socket of the local agent", default=None)
    http: str = setting(
        "HTTP address of an agent whose socket can't be reached: http://10.0.0.1:8500; behind a proxy a path may follow",
        default="",
    )
    http_auth: str = setting(
        "credentials for a proxy in front of that agent, as user:password", default="", secret=True
    )
    http_ca_file: Path | None = setting(
        "file with authorities that may have signed the agent's certificate; those that the host trusts if left out",
        default=None,
    )
    http_ca_dir: Path | None = setting("directory of such CA certificates", default=None)
    http_cert_file: Path | None = setting("client certificate, for an agent that requires one", default=None)
    http_key_file: Path | None = setting("its private key", default=None)
    http_server_name: str = setting("name that the agent's certificate is for, if not the address's", default="")
    http_verify: bool = setting("check the agent's certificate", default=True)
    servers: tuple[str, ...] = setting("servers to talk to in place of the local agent", default=(), form=SERVER)
    token: str = setting("secret of the ACL token", default="", secret=True)
    token_file: Path | None = setting("file with the secret of the ACL token", default=None)
    datacenter: str = setting("a joined datacenter to query instead of this one", default="")
    output: str = setting("how results are printed", default="table", choices=("table", "json"))
    timeout_s: float = setting("how long to wait for an answer", default=10.0, unit="s", minimum=0.05, maximum=3600)
    consistency: str = setting(
        "which servers may answer a read", default="default", choices=("default", "consistent", "stale")
    )
    dns_address: str = setting("the agent's DNS address, if not the one that it reports", default="", form=ADDRESS)
    data_dir: Path = setting(
        "data directory of a server on this host, for `coordctl sql`", default=Path("/var/lib/coordd")
    )


@dataclass(frozen=True)
class Resolved:
    """The settings, and the source of each."""

    settings: CliSettings
    sources: Mapping[str, str]
    """A description of each setting's source: "option --timeout", "COORD_SERVERS" or a file path.
    Settings left at their default are absent."""
    ranks: Mapping[str, int]
    """The precedence of each setting's source. The lowest number wins."""
    _token_files: dict[Path, TokenRotation] = field(default_factory=dict, compare=False, repr=False)
    """The open token file. Copies share it, so a new connection has the last token even if the file is
    being replaced."""
    is_login: bool = False
    """Whether the token file is a saved login, which a setting may have named too."""
    tenant_variables: tuple[str, ...] = ()
    """Consul's variables that select a namespace or partition other than the default one."""

    def source(self, key: str) -> str:
        return self.sources.get(key, "default")

    @property
    def direct(self) -> bool:
        """Return whether to connect directly to servers: no source with higher precedence names the
        agent."""
        return bool(self.settings.servers) and self._rank("servers") <= self._rank("agent")

    @property
    def over_http(self) -> bool:
        """Return whether to use HTTP: no source with equal or higher precedence names another
        transport."""
        return bool(self.settings.http) and self._rank("http") < min(self._rank("agent"), self._rank("servers"))

    def with_http(self, address: str) -> Resolved:
        """Return the same settings, but ask the agent at this HTTP address. For settings that name
        neither an agent nor servers."""
        return replace(self, settings=replace(self.settings, http=address), ranks={**self.ranks, "http": 0})

    def with_servers(self, servers: Iterable[str], name: str) -> Resolved:
        """Return a copy of the settings that uses these servers. Errors cite `name` as their
        source."""
        settings = replace(self.settings, servers=tuple(servers), datacenter="")
        return replace(
            self, settings=settings, ranks={**self.ranks, "servers": -1}, sources={**self.sources, "servers": name}
        )

    def with_login(self, file: Path) -> Resolved:
        """Return the settings with a saved login as their token file."""
        sources, ranks = {**self.sources, "token_file": "saved login"}, {**self.ranks, "token_file": _LOGIN_RANK}
        settings = replace(self.settings, token_file=file)
        return replace(self, settings=settings, sources=sources, ranks=ranks, is_login=True)

    def without_token(self) -> Resolved:
        return replace(self, settings=replace(self.settings, token="", token_file=None))

    @property
    def names_token(self) -> bool:
        """Return whether an option, a variable or a file names the token, even an empty one."""
        return min(self._rank("token"), self._rank("token_file")) < _LOGIN_RANK

    @property
    def uses_saved_login(self) -> bool:
        return self.token_path is not None and self.is_login

    @property
    def token_path(self) -> Path | None:
        """Return the file from which the token is read, if there is one."""
        return self.settings.token_file if self._rank("token_file") < self._rank("token") else None

    def is_from_user_file(self, key: str) -> bool:
        return self._rank(key) == _USER_RANK

    def is_from_file(self, key: str) -> bool:
        return self._rank(key) in (_USER_RANK, _SYSTEM_RANK)

    def for_local_agent(self) -> Resolved | None:
        """Return the settings without their servers, or None unless those come from a file. A token from the
        same file is left out too: the socket needs none, and the agent would store it with each service."""
        if not self.is_from_file("servers"):
            return None
        settings = replace(self.settings, servers=(), http="")
        if min(self._rank("token"), self._rank("token_file")) >= self._rank("servers"):
            settings = replace(settings, token="", token_file=None)
        return replace(self, settings=settings)

    @property
    def servers(self) -> tuple[Server, ...]:
        return tuple(Server.parse(text) for text in self.settings.servers)

    @property
    def token_source(self) -> str:
        """Return the source with the highest precedence that names the token or its file."""
        return self.source("token_file" if self._rank("token_file") < self._rank("token") else "token")

    def require_one_token(self) -> None:
        """Raise ConfigError if Consul's two variables select the token, and disagree. Consul's CLI prefers the
        file, whereas COORD_TOKEN overrides its file, so either choice would surprise some callers."""
        token, file = CONSUL["token"], CONSUL["token_file"]
        if (self.source("token"), self.source("token_file")) != (token, file) or self.settings.token_file is None:
            return
        try:
            other = read_secret(self.settings.token_file, file)
        except ConfigError:  # as under `sudo -u`, where the file is another user's; only one token is left
            return
        if other not in ("", self.read_token()):
            raise ConfigError(f"{token} and {file} name different tokens: unset one of them")

    def require_default_tenant(self) -> None:
        """Raise ConfigError if the caller expects a tenant's own data, but would reach the shared data."""
        if names := " and ".join(self.tenant_variables):
            raise ConfigError(f"coordd has no namespaces or partitions: to use the data that all share, unset {names}")

    def http_address(self) -> str:
        """Return the agent's HTTP address with a scheme. Raises: ConfigError if TLS is configured for an address
        without one. As in Consul, its variables for TLS don't imply HTTPS."""
        from coordd.client.connections.http_base import require_scheme

        address = self.settings.http
        for key in _TLS_KEYS:
            if getattr(self.settings, key) and self.source(key) != CONSUL[key]:
                require_scheme(address, f"{self.source(key)} sets {key}")
        return address if "://" in address else f"http://{address}"

    def read_token(self) -> str:
        """Return the token's secret, or "" for the anonymous token. Raises: ConfigError."""
        if (rotation := self._token_file()) is not None:
            return rotation.token
        return secret_of(self.settings.token, f"the token of {self.source('token')}")

    def reread_token(self) -> None:
        """Read the token file now, if there is one. Open connections use its token from then on."""
        if (rotation := self._token_file()) is not None:
            from coordd.client.settings import clock

            rotation.reread_soon()
            rotation.token_for(None, clock())

    def token_arguments(self) -> dict[str, Any]:
        """Return the argument `token` or `token_file` for a new client, which reads the file again.
        The token has no source, because `Call.explain_denial` names it. Raises: ConfigError."""
        from coordd.client.token_rotation import SourcedToken

        if (rotation := self._token_file()) is None:
            return {"token": SourcedToken(self.read_token())}
        rotation.reread_soon()
        return {"token_file": rotation}

    def _token_file(self) -> TokenRotation | None:
        if (path := self.token_path) is None:
            return None
        if path not in self._token_files:
            from coordd.client.token_rotation import open_token_file

            name = f"token file {path} ({self.source('token_file')})"
            self._token_files[path] = _open_login(path) if self.uses_saved_login else open_token_file(path, name)
        return self._token_files[path]

    def _rank(self, key: str) -> int:
        return self.ranks.get(key, len(fields(CliSettings)))


def user_file(environ: Mapping[str, str]) -> Path:
    base = environ.get("XDG_CONFIG_HOME") or os.path.join(environ.get("HOME") or "/nonexistent", ".config")
    return Path(base, "coordd", "coordctl.toml")


def system_file() -> Path:
    return Path("/etc/coordd/coordctl.toml")


def login_directory(environ: Mapping[str, str]) -> Path | None:
    """Return the directory of the saved logins, or None without a home directory."""
    bases = Path(environ.get("XDG_STATE_HOME", "")), Path(environ.get("HOME", ""), ".local", "state")
    return next((base / "coordd" / "logins" for base in bases if base.is_absolute()), None)


def is_login_file(path: Path) -> bool:
    """Return whether a path leads to any user's saved login, as it may under `sudo`."""
    try:
        spellings = os.path.abspath(path), os.path.realpath(path)
    except OSError:  # the working directory has been deleted
        return False
    return any(re.search(r"/coordd/logins/[0-9a-f]{32}\Z", spelling) for spelling in spellings)


def _open_login(path: Path) -> TokenRotation:
    """Read a saved login. Raises: DamagedLoginError."""
    from coordd.client.token_rotation import open_token_file

    try:
        return open_token_file(path, f"the saved login {path}")
    except ConfigError as error:
        raise DamagedLoginError(str(error)) from error


def default_agent_socket(environ: Mapping[str, str], system: Path = SYSTEM_SOCKET) -> Path:
    """Return the socket of the system's agent, or if there is none, of the user's own agent."""
    own = environ.get("XDG_RUNTIME_DIR")
    return Path(own, "coordd", "agent.sock") if own and not exists(system) else system


def resolve(options: Mapping[str, Any], environ: Mapping[str, str], user: Path, system: Path) -> Resolved:
    """Merge the settings from all sources; `options` come from the command line. Raises:
    ConfigError."""
    _check_variable_names(options, environ)
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    ranks: dict[str, int] = {}
    layers = [_options(options), _environment(environ), *_files(environ, user, system), _of_consul(environ)]
    for rank, layer in enumerate(layers):
        for key, (value, source) in layer.items():
            if key not in values:
                values[key], sources[key], ranks[key] = value, source, rank
    tenants = tuple(name for name in _CONSUL_TENANTS if environ.get(name, "") not in ("", "default"))
    return Resolved(CliSettings(**values), sources, ranks, tenant_variables=tenants)


_SourceValues = dict[str, tuple[Any, str]]
"""The validated value and a description of its source, by setting."""


def _check_variable_names(options: Mapping[str, Any], environ: Mapping[str, str]) -> None:
    overridden = {PREFIX + key.upper() for key in options}
    if not overridden.isdisjoint(DESTINATION_VARIABLES):
        overridden.update(DESTINATION_VARIABLES)
    if "token_file" in options:
        overridden.add(f"{PREFIX}TOKEN")
    known = (*(PREFIX + key.name.upper() for key in fields(CliSettings)), *_OTHER_VARIABLES)
    check_client_variables(environ, known, overridden)


def _options(options: Mapping[str, Any]) -> _SourceValues:
    if agent := options.get("agent"):  # `coordctl dev` prints it as programs want it
        options = {**options, "agent": Path(str(agent).removeprefix("ipc:"))}
    return {key: _checked(key, value, f"option --{_option(key)}") for key, value in options.items()}


def _environment(environ: Mapping[str, str]) -> _SourceValues:
    kinds = {row.key: row.kind for row in describe(CliSettings)}
    strings = {key: without_quotes(environ.get(PREFIX + key.upper(), "")) for key in kinds}
    if agent := strings["agent"]:
        strings["agent"] = agent.removeprefix("ipc://")
    return {
        key: _checked(key, from_string(kinds[key], text), PREFIX + key.upper()) for key, text in strings.items() if text
    }


def _of_consul(environ: Mapping[str, str]) -> _SourceValues:
    kinds = {row.key: row.kind for row in describe(CliSettings)}
    variables = {key: (name, text) for key, name in CONSUL.items() if (text := environ.get(name))}
    is_https = from_string(bool, environ.get(_CONSUL_HTTPS, "")) is True
    if is_https and "http" in variables and "://" not in variables["http"][1]:
        variables["http"] = variables["http"][0], f"https://{variables['http'][1]}"
    return {key: _checked(key, from_string(kinds[key], text), name) for key, (name, text) in variables.items()}


def _checked(key: str, value: Any, source: str) -> tuple[Any, str]:
    return getattr(build(CliSettings, {key: value}, source), key), source


def _option(key: str) -> str:
    return {"servers": "server", "timeout_s": "timeout"}.get(key, key.replace("_", "-"))


def _files(environ: Mapping[str, str], user: Path, system: Path) -> tuple[_SourceValues, _SourceValues]:
    is_ignored = from_string(bool, without_quotes(environ.get(_IGNORE_FILES, "")) or "false")
    if not isinstance(is_ignored, bool):
        raise ConfigError(f"{_IGNORE_FILES} = {is_ignored!r}: must be true or false")
    return ({}, {}) if is_ignored else (_file(user), _system(system))


def _system(path: Path) -> _SourceValues:
    """Read the system's file. A user who may not read it has no settings from there."""
    try:
        path.open("rb").close()
    except PermissionError:
        return {}
    except OSError:  # `_file` reports it, unless there is no such file
        pass
    return _file(path)


def _file(path: Path) -> _SourceValues:
    try:
        if not exists(path):
            return {}
    except OSError:
        pass  # the directory is not accessible, which `load` reports
    settings = load(CliSettings, path)
    return {key.lower(): (getattr(settings, key.lower()), str(path)) for key in read_toml(path)}
