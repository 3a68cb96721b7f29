"""Records a real Consul's responses to `coordctl import consul`, which the import's unit tests replay.

Run `python -m tests.compat.differential.import_source` after the import starts to read another path.
"""

import argparse
import http.client
import json
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from unittest import mock

from coordd.client.http_client import Tls
from coordd.errors import DeniedError
from coordd_cli.consul import source_state
from tests.compat.differential.programs import MANAGEMENT, consul

RECORDING = Path(__file__).parents[1] / "consul_fixtures" / "responses.json"
SNAPSHOT = RECORDING.with_name("in-use.snapshot")
_ABSENT = "00000000-0000-4000-8000-00000000dead"
_AGENT_READ = 'agent_prefix "" { policy = "read" }\n'


def _request(port: int, method: str, path: str, body: Any = None, token: str = MANAGEMENT) -> tuple[int, Any]:
    """Return the status, and the decoded JSON of a successful response or the text of another."""
    with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        content = body if isinstance(body, bytes | None) else json.dumps(body)
        connection.request(method, f"/v1/{path}", content, {"X-Consul-Token": token})
        reply = connection.getresponse()
        text = reply.read().decode()
        return reply.status, json.loads(text) if reply.status == 200 and text else text


def _put(port: int, path: str, body: Any) -> Any:
    status, reply = _request(port, "PUT", path, body)
    assert status == 200, reply
    return reply


def _token(port: int, name: str, rules: str) -> str:
    _put(port, "acl/policy", {"Name": name, "Rules": rules})
    return str(_put(port, "acl/token", {"Description": name, "Policies": [{"Name": name}]})["SecretID"])


def _record(port: int, token: str) -> dict[str, Any]:
    """Run the import's reads, and return the response to each."""
    original = source_state._Consul.get
    with mock.patch.object(source_state._Consul, "get", autospec=True, side_effect=original) as get:
        with suppress(DeniedError):
            source_state.from_http(f"127.0.0.1:{port}", token, Tls())
        responses = {call.args[1]: _request(port, "GET", call.args[1], token=token) for call in get.call_args_list}
    status, about = responses["agent/self"]  # most of it describes the recording host
    settings = {name: about["DebugConfig"][name] for name in ("ACLsEnabled", "ACLDefaultPolicy")}
    config = {name: about["Config"][name] for name in ("Datacenter", "Version")}
    return responses | {"agent/self": (status, {"Config": config, "DebugConfig": settings})}


def _without_acl(port: int) -> dict[str, Any]:
    recordings = {"empty": _record(port, "")}
    _put(port, "kv/a?flags=3", b"\0\xff")
    _put(port, "kv/empty", b"")
    service = {"ID": "s", "Service": "s"}
    _put(port, "catalog/register", {"Node": "x/1", "Address": "10.0.0.2", "NodeMeta": {"a": "b"}, "Service": service})
    _put(port, "agent/service/register", {"ID": "w1", "Name": "web", "Port": 1})
    _put(port, "agent/service/register", {"ID": "o", "Name": "by hand"})
    proxy = {"Name": "p", "Kind": "connect-proxy", "Port": 2, "Proxy": {"DestinationServiceName": "web"}}
    _put(port, "agent/service/register", proxy)
    recordings["without ACLs"] = _record(port, "")
    for name in ("b%E4r", "b%F6r", "b%EF%BF%BDr", "m%FCde"):  # Latin-1, and a real U+FFFD
        _put(port, f"kv/{name}", name.encode())
    return recordings | {"Latin-1 keys": _record(port, "")}


def _with_acl(port: int) -> dict[str, Any]:
    _put(port, "kv/a", b"1")
    agent, auditor = _token(port, "agent", _AGENT_READ), _token(port, "auditor", _AGENT_READ + 'acl = "read"')
    return {
        "management token": _record(port, MANAGEMENT),
        "acl:read": _record(port, auditor),
        "agent:read": _record(port, agent),
        "deleted": {kind: _request(port, "GET", f"acl/{kind}/{_ABSENT}") for kind in ("token", "policy")},
    }


def _in_use(port: int) -> dict[str, Any]:
    """Record a Consul with state that the import can't write, and save its snapshot too."""
    _put(port, "agent/service/register", {"ID": "w1", "Name": "web", "Check": {"TTL": "1h", "Status": "passing"}})
    _put(port, "agent/check/register", {"Name": "drained", "ServiceID": "w1", "TTL": "1h"})
    for key, behavior in (("workers/1", "delete"), ("leader", "release")):
        _put(port, f"kv/{key}?acquire={_put(port, 'session/create', {'Behavior': behavior})['ID']}", b"")
    _put(port, "agent/maintenance?enable=true&reason=new+disk", None)
    _put(port, "agent/service/maintenance/w1?enable=true&reason=deploy", None)
    autopilot = _request(port, "GET", "operator/autopilot/configuration")[1]
    _put(
        port,
        "operator/autopilot/configuration",
        autopilot | {"CleanupDeadServers": False, "ServerStabilizationTime": "1m30s"},
    )
    with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", "/v1/snapshot")
        SNAPSHOT.write_bytes(connection.getresponse().read())
    return {"in use": _record(port, "")}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=27500, help="the first of Consul's ports")
    options = parser.parse_args()
    recordings: dict[str, Any] = {}
    for access, record in ((False, _without_acl), (True, _with_acl), (False, _in_use)):
        with consul(options.port, access=access, on_disk=record is _in_use) as (port, _):
            recordings |= record(port)
    blocks = (
        f"{json.dumps(name)}: {{\n"
        + ",\n".join(f"  {json.dumps(path)}: {json.dumps(response)}" for path, response in responses.items())
        + "\n}"
        for name, responses in recordings.items()
    )
    RECORDING.write_text("{\n" + ",\n".join(blocks) + "\n}\n")


if __name__ == "__main__":
    main()
