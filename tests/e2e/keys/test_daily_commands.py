"""The daily commands give the same results on the socket and over HTTP, with a management token and with the
narrowest sufficient one."""

import json
import re
import shlex
import subprocess
from base64 import b64encode
from functools import cache
from typing import NamedTuple

from tests.e2e.manual.cluster import ManualCluster
from tests.support import fork_server


class Case(NamedTuple):
    """A command that continues from the state of the previous ones. APP stands for a name that each run has to itself."""

    command: str
    rules: str
    shows: str = ""
    """A part of the JSON output."""
    status: int = 0


def allow(access: str, *resources: str) -> str:
    return "".join(f'{resource} {{ policy = "{access}" }}\n' for resource in resources)


READ_KEY, WRITE_KEY = (allow(access, 'key "APP/a"') for access in ("read", "write"))
READ_PREFIX, WRITE_PREFIX = (allow(access, 'key_prefix "APP/"') for access in ("read", "write"))
WRITE_SLASHED = allow("write", 'key_prefix "/APP/"')
READ_SERVICE, WRITE_SERVICE = allow("read", 'service "APP"', 'node "h1"'), allow("write", 'service "APP"')
OVERRIDES = [
    {"key": f"k{number}", "value": b64encode(value).decode()} for number in range(40) for value in (b"base", b"last")
]

CASES = (
    Case("kv versions on APP/", WRITE_PREFIX + 'operator = "write"'),
    Case("kv put APP/a 1", WRITE_KEY),
    Case("kv put APP/a 2 --cas 0", WRITE_KEY, status=1),
    Case("kv put /APP/a 2", WRITE_KEY, status=2),
    Case("kv put APP/a 2", WRITE_KEY, '"key": "APP/a"'),
    Case("kv get APP/a", READ_KEY, '"value": "2"'),
    Case("kv get /APP/a", READ_KEY, '"value": "2"'),
    Case("kv get APP/none", READ_PREFIX, status=3),
    Case("kv list APP/", READ_PREFIX, '"value": "2"'),
    Case("kv list /APP/ --separator /", READ_PREFIX, '"key": "APP/a"'),
    Case("kv export /APP/", READ_PREFIX, '"key": "APP/a"'),
    Case("kv history APP/a", READ_KEY, '"key": "APP/a"'),
    Case("kv history /APP/a", READ_KEY, '"key": "APP/a"'),
    Case("kv history /APP/", READ_PREFIX, '"key": "APP/a"'),
    Case("kv undo /APP/a", WRITE_KEY, status=2),
    Case("kv undo APP/a", WRITE_KEY, '"applied": true'),
    Case("txn 'if key APP/a exists' 'put APP/a 3' 'get APP/a'", WRITE_KEY, '"value": "3"'),
    Case("txn 'if key APP/a absent' 'put APP/a 4'", WRITE_KEY, status=1),
    Case("kv sync app.json /APP/", READ_PREFIX, status=2),
    Case("kv sync app.json APP/", READ_PREFIX, '"prefix": "APP/"', status=8),
    Case("kv sync app.json APP/ --prune --apply", WRITE_PREFIX, '"applied": true'),
    Case("kv versions purge APP/a", WRITE_KEY + 'operator = "write"'),
    Case("kv versions off APP/", WRITE_PREFIX + 'operator = "write"'),
    Case("kv import @overrides.json --prefix APP/", WRITE_PREFIX, '"keys": 80'),
    Case("kv list APP/k", READ_PREFIX, '"value": "last"'),
    Case("kv delete /APP/a", WRITE_KEY, status=2),
    Case("kv delete APP/a", WRITE_KEY, '"deleted": true'),
    Case("kv delete APP/ --recurse", WRITE_PREFIX, '"keys": 40'),
    Case("txn 'put /APP/a 1'", WRITE_SLASHED),
    Case("kv put /APP/b 1", WRITE_SLASHED, '"key": "/APP/b"'),
    Case("kv get /APP/b", WRITE_SLASHED, '"key": "/APP/b"'),
    Case("kv delete /APP/none", WRITE_SLASHED, '"deleted": false'),
    Case("kv delete /APP/ --recurse", WRITE_SLASHED, '"keys": 2'),
    Case("services register APP --port 80 --ttl 1h", WRITE_SERVICE),
    Case("checks warn service:APP --note slow", WRITE_SERVICE),
    Case("services list APP", READ_SERVICE, '"status": "warning"'),
    Case("services list APP --local", READ_SERVICE, '"port": 80'),
    Case("checks list --service APP --node H1", READ_SERVICE, '"output": "slow"'),
    Case("checks list --service APP --local", READ_SERVICE, '"output": "slow"'),
    Case("resolve APP", allow("read", 'agent "h1"'), '"type": "A"'),
    Case("services maintenance on APP", WRITE_SERVICE),
    Case("services deregister APP", WRITE_SERVICE),
)
_VARYING = re.compile(r'("(?:\w*index|time|since|accessor|author)": )("[^"]*"|\d+)')


def test_daily_commands_agree_for_each_transport_and_token(manual: ManualCluster) -> None:
    (agent,) = manual.agents
    (manual.directory / "app.json").write_text('{"a": 5}')
    (manual.directory / "overrides.json").write_text(json.dumps(OVERRIDES))
    manual.variables["COORD_DNS_ADDRESS"] = agent.metrics()["dns_address"]
    transports = ({"COORD_AGENT": f"ipc://{agent.socket}"}, {"COORD_HTTP": agent.http})

    def run(command: str, transport: dict[str, str], token: str) -> subprocess.CompletedProcess[str]:
        environment = manual.environment | transport | {"COORD_SERVERS": "", "COORD_TOKEN_FILE": token}
        first = f"import os; os.chdir({str(manual.directory)!r})"
        return fork_server.run("coordctl", ["-o", "json", *shlex.split(command)], environment, first=first)

    @cache
    def token_with(rules: str) -> str:
        name = f"narrow{token_with.cache_info().currsize}"
        manual.shell(f"coordctl acl policy write {name} {shlex.quote(rules)}")
        manual.shell(f"coordctl acl token create --policy {name} --out {name}.token")
        return f"{name}.token"

    failures = []
    for case in CASES:
        results = []
        for number, (is_narrow, transport) in enumerate((n, t) for n in (False, True) for t in transports):
            name = f"app{number}"
            token = token_with(case.rules.replace("APP", name)) if is_narrow else "root.token"
            done = run(case.command.replace("APP", name), transport, token)
            results.append((done.returncode, _VARYING.sub(r"\1", done.stdout.replace(name, "APP"))))
            if results[-1] != results[0] or done.returncode != case.status or case.shows not in results[-1][1]:
                failures.append(f"{case.command} with {token}, {[*transport]}: {results[-1][1]:.400}{done.stderr}")
    assert not failures, "\n".join(failures)
