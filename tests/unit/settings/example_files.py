"""Generates the example files in configs/ from the declarations of the settings.

`python -m tests.unit.settings.registration_settings` rewrites them, and a test checks that they are current.
"""

import re
import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from coordd.server.settings import ServerSettings
from coordd.settings.config import Row, describe
from coordd_agent.settings import AgentSettings, ServicesFile
from coordd_cli.core.settings import CliSettings
from tests.unit.settings.examples import CONFIGS, tables

_SERVER_KEY = "replace-by-the-public-key-of-alpha......"
_FIRST = ("name", "cluster_name", "data_dir")
"""The settings that come first in a file."""
_HOW_TO_READ = """Every setting is here. A line that begins with "#" and a key shows the default of a setting that this file
    leaves alone, or an example; the others are values to change. Relative paths are relative to this file's folder."""


class Example(NamedTuple):
    cls: type
    heading: str
    given: Mapping[str, Any]
    """The values that the file sets, by key."""
    shown: Mapping[str, Any]
    """Commented-out example values, for settings without a useful default."""
    left_out: frozenset[str] = frozenset()
    """The tables that are entirely commented out."""


EXAMPLES = {
    CONFIGS / "server.toml": Example(
        ServerSettings,
        f"""A coordd server: `coordd --config /etc/coordd/server.toml`

        {_HOW_TO_READ}

        Servers find each other by one secret and the names in `join`, or by keys in files, as in [[servers]] at the end. With
        `join`, `expect` and `secret_file` a server needs nothing else that differs from host to host but its name.""",
        given={
            "name": "alpha",
            "cluster_name": "main",
            "data_dir": "/var/lib/coordd",
            "key_file": "/etc/coordd/server.key",
            "raft_address": "10.0.0.1:8310",
            "client_address": "10.0.0.1:8311",
            "initial_acl.management_token_file": "/etc/coordd/management.token",
            "servers[].name": "alpha",
            "servers[].raft_address": "10.0.0.1:8310",
            "servers[].client_address": "10.0.0.1:8311",
            "servers[].public_key": _SERVER_KEY,
        },
        shown={
            "auto_bootstrap": False,
            "join": ("s1", "s2", "s3"),
            "secret_file": "/etc/coordd/cluster.secret",
            "join.address": "10.0.0.1:8311",
            "join.public_key": _SERVER_KEY,
            "initial_acl.tokens[].name": "agent",
            "initial_acl.tokens[].token_file": "/etc/coordd/agent.token",
            "initial_acl.tokens[].rules_file": "/etc/coordd/agent.hcl",
            "moved[].name": "beta",
            "moved[].raft_address": "10.1.0.2:8310",
            "moved[].client_address": "10.1.0.2:8311",
        },
        left_out=frozenset({"join", "moved[]", "initial_acl.tokens[]"}),
    ),
    CONFIGS / "agent.toml": Example(
        AgentSettings,
        f"""An agent, one on each host: `coordd-agent --config /etc/coordd/agent.toml`

        {_HOW_TO_READ}

        Each setting has a variable that wins over this file: COORDD_AGENT_ADDRESS, COORDD_AGENT_HTTP_ADDRESS for `address` in
        [http]. With _FILE behind its name it names a file with the value. `coordd/settings/environment.py` has the rules.""",
        given={
            "services_dir": "services.d",
            "servers[].address": "10.0.0.1:8311",
            "servers[].public_key": "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7",
        },
        shown={
            "meta": {"rack": "r1"},
            "tagged_addresses": {"lan_ipv6": "fd00::21"},
            "checks.tls_cert_file": "/etc/coordd/checks.pem",
            "checks.tls_key_file": "/etc/coordd/checks-key.pem",
            "checks.tls_ca_file": "/etc/coordd/ca.pem",
            "join": ("s1", "s2", "s3"),
            "secret_file": "/etc/coordd/cluster.secret",
            "dns.service_ttl[].name": "web*",
            "dns.service_ttl[].ttl_s": 10,
        },
        left_out=frozenset({"dns.service_ttl[]"}),
    ),
    CONFIGS / "coordctl.toml": Example(
        CliSettings,
        f"""coordctl, for one user in ~/.config/coordd/coordctl.toml, for all in /etc/coordd/coordctl.toml.

        {_HOW_TO_READ}

        An option on the command line comes first, then the environment (COORD_ and the key in capitals), then the user's file, then
        the system's.""",
        given={},
        shown={
            "agent": "/run/coordd/agent.sock",
            "http_ca_file": "ca.pem",
            "http_ca_dir": "authorities",
            "http_cert_file": "client.pem",
            "http_key_file": "client-key.pem",
            "token_file": "coordctl.token",
        },
    ),
    CONFIGS / "services.d" / "web.toml": Example(
        ServicesFile,
        f"""Services and checks of one host, for a folder named by services_dir in agent.toml. The agent reads all *.toml
        files there at its start and on SIGHUP.

        {_HOW_TO_READ}""",
        given={
            "services[].name": "web",
            "services[].tags": ("blue",),
            "services[].port": 8080,
            "services[].checks[].name": "home page",
            "services[].checks[].http": "http://127.0.0.1:8080/",
        },
        shown={
            "services[].meta": {"version": "1.2"},
            "services[].checks[].headers": {"Host": "www.example.com"},
            "checks[].id": "ssh",
            "checks[].tcp": "127.0.0.1:22",
            "checks[].headers": {"Host": "www.example.com"},
        },
        left_out=frozenset({"checks[]"}),
    ),
}


def current() -> dict[Path, str]:
    """Return the expected content of each file."""
    return {path: _file(example) for path, example in EXAMPLES.items()}


def _file(example: Example) -> str:
    rows = {row.key: row for row in describe(example.cls)}
    names = tables(example.cls)
    parts = ["\n#\n".join(_comment(" ".join(part.split())) for part in example.heading.split("\n\n"))]
    for table in names:
        if table:
            key = table.removesuffix("[]")
            title = f"[[{key}]]" if key != table else f"[{table}]"
            title = title.replace("[].", ".")
            mark = "#" if table in example.left_out else ""
            parts.append(f"{_comment(_sentence(rows[key].setting.help))}\n{mark}{title}")
        inner = [key for key in rows if key.rpartition(".")[0] == table]
        for key in sorted(inner, key=lambda name: _FIRST.index(name) if name in _FIRST else len(_FIRST)):
            if key in example.shown or not {key, f"{key}[]"} & set(names):
                value = example.given.get(key, example.shown.get(key, rows[key].setting.default))
                mark = "" if key in example.given else "#"
                parts.append(f"{_comment(_facts(rows[key]))}\n{mark}{key.rpartition('.')[2]} = {_toml(value)}")
    return re.sub(r"(?m)^(#?\[.*\]\n)\n", r"\1", "\n\n".join(parts) + "\n")  # no blank line after a table header


def _facts(row: Row) -> str:
    """Return the comment for a setting: its meaning, default and bounds."""
    setting, facts = row.setting, []
    if setting.required:
        facts.append("required")
    elif setting.default != Path():  # the help text explains an empty default path
        facts.append(f"default: {_words(setting.default)}")
    if setting.minimum is not None:
        facts.append(re.sub(r"\d{4,}", lambda number: f"{int(number[0]):_}", setting.allowed(row.kind)))
    elif setting.choices or setting.form:
        facts.append(setting.allowed(row.kind))
    return _sentence(setting.help) + (f" {_sentence('; '.join(facts))}" if facts else "")


def _sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."


def _comment(text: str) -> str:
    return textwrap.fill(text, 120, initial_indent="# ", subsequent_indent="# ", break_on_hyphens=False)


def _words(default: Any) -> str:
    if isinstance(default, bool):
        return str(default).lower()
    if isinstance(default, int | float):
        return f"{default:_}"
    return ", ".join(default) or "none" if isinstance(default, tuple) else str(default or "none")


def _toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{name} = {_toml(item)}" for name, item in value.items()) + " }"
    if isinstance(value, tuple):
        return "[" + ", ".join(map(_toml, value)) + "]"
    if isinstance(value, bool | float):
        return str(value).lower()
    return (
        f"{value:_}"
        if isinstance(value, int) and value >= 10_000
        else str(value)
        if isinstance(value, int)
        else f'"{value or ""}"'
    )
