"""Logins over HTTP, with keys that a real server fetches from a mock identity provider."""

import json
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.agents import AgentProcess, run_coordctl
from tests.support.cluster import ServerCluster
from tests.support.identity_provider import DISCOVERY_PATH, Signer, identity_provider, jwks, response
from tests.support.waiting import TIMEOUT_S, wait_for

OLD, NEW = Signer("old"), Signer("new")


def call(method: str, url: str, document: object, token: str = "") -> tuple[int, str]:
    request = urllib.request.Request(url, json.dumps(document).encode(), {"X-Consul-Token": token}, method=method)
    try:
        with urllib.request.urlopen(request, timeout=TIMEOUT_S) as reply:
            return reply.status, reply.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def test_logins_follow_a_slow_rotation_and_survive_an_outage(tmp_path: Path) -> None:
    with (
        ServerCluster(tmp_path / "cluster", count=1) as cluster,
        identity_provider(tmp_path) as provider,
        ThreadPoolExecutor(1) as pool,
    ):
        cluster.bootstrap()
        root = json.loads(run_coordctl(cluster, "acl", "bootstrap", "-o", "json"))["secret"]
        (tmp_path / "root").write_text(root)
        provider.routes[DISCOVERY_PATH] = {"issuer": provider.url, "jwks_uri": f"{provider.url}/keys"}
        provider.routes["/keys"] = jwks(OLD)
        asked, may_respond = threading.Event(), threading.Event()

        def rotate_slowly() -> Iterator[bytes]:
            asked.set()
            may_respond.wait(TIMEOUT_S)
            yield response(200, json.dumps(jwks(NEW)).encode())

        with AgentProcess(cluster, "a") as agent:
            agent.configure(f'token_file = "{tmp_path / "root"}"')
            agent.start()
            acl = f"{agent.http}/v1/acl"
            wait_for(lambda: call("GET", f"{acl}/auth-methods", None, root)[0] == 200, "the agent to know of ACLs")

            def log_in(signer: Signer) -> tuple[int, str]:
                return call("POST", f"{acl}/login", {"AuthMethod": "ci", "BearerToken": signer.token(iss=provider.url)})

            config = {"OIDCDiscoveryURL": provider.url}
            method = {"Name": "ci", "Type": "jwt", "Config": config}
            status, text = call("PUT", f"{acl}/auth-method", method, root)
            assert (status, "error checking OIDCDiscoveryURL: TLS certificate" in text) == (400, True), text
            config["OIDCDiscoveryCACert"] = provider.ca_cert
            assert call("PUT", f"{acl}/auth-method", method, root)[0] == 200
            rule = {"AuthMethod": "ci", "BindType": "service", "BindName": "web"}
            assert call("PUT", f"{acl}/binding-rule", rule, root)[0] == 200

            provider.routes["/keys"] = rotate_slowly
            waiting = pool.submit(wait_for, lambda: log_in(NEW)[0] == 200, "a login with the new key")
            assert asked.wait(TIMEOUT_S)
            assert log_in(OLD)[0] == 200
            may_respond.set()
            waiting.result()

            provider.routes["/keys"] = response(503)
            failure = 500, "cannot fetch the keys of auth method ci: HTTP status 503"
            wait_for(lambda: log_in(OLD) == failure, "an error with the cause")
            assert log_in(NEW)[0] == 200


RECORD_IMPORTS = """
import sys, threading
def record(event, arguments):
    if event == "import" and threading.current_thread() is threading.main_thread():
        with open({path!r}, "a") as file:
            print(arguments[0].partition(".")[0], file=file)
sys.addaudithook(record)
"""


@pytest.mark.gate
def test_first_login_imports_no_library_on_the_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy host, these imports take longer than an election timeout."""
    monkeypatch.delenv("PYTEST_CURRENT_TEST")  # a forked server would inherit the modules
    imports = tmp_path / "imports"
    with ServerCluster(tmp_path / "cluster", count=1) as cluster, identity_provider(tmp_path) as provider:
        cluster.bootstrap(preload=[f"exec({RECORD_IMPORTS.format(path=str(imports))!r}, {{}})"])
        root = json.loads(run_coordctl(cluster, "acl", "bootstrap", "-o", "json"))["secret"]
        (tmp_path / "root").write_text(root)
        provider.routes["/keys"] = jwks(OLD)
        with AgentProcess(cluster, "a") as agent:
            agent.configure(f'token_file = "{tmp_path / "root"}"')
            agent.start()
            acl = f"{agent.http}/v1/acl"
            wait_for(lambda: call("GET", f"{acl}/auth-methods", None, root)[0] == 200, "the agent to know of ACLs")
            at_startup = set(imports.read_text().split())

            config = {"JWKSURL": f"{provider.url}/keys", "JWKSCACert": provider.ca_cert, "ClaimMappings": {"a": "a"}}
            assert call("PUT", f"{acl}/auth-method", {"Name": "ci", "Type": "jwt", "Config": config}, root)[0] == 200
            rule = {"AuthMethod": "ci", "BindType": "service", "BindName": "web", "Selector": 'value.a matches "b+"'}
            assert call("PUT", f"{acl}/binding-rule", rule, root)[0] == 200
            assert call("POST", f"{acl}/login", {"AuthMethod": "ci", "BearerToken": OLD.token(a="b")})[0] == 200
            assert set(imports.read_text().split()) - at_startup <= sys.stdlib_module_names
            assert "jwt" in at_startup  # a new leader needs it before its first fetch


def test_server_starts_without_pyjwt(tmp_path: Path) -> None:
    with ServerCluster(tmp_path, count=1) as cluster:
        cluster.bootstrap(preload=["import sys", "sys.modules['jwt'] = None"])
        run_coordctl(cluster, "kv", "put", "a", "1")
        assert run_coordctl(cluster, "kv", "get", "a").strip() == "1"
