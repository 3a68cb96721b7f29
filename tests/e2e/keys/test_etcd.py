"""Tests etcd's API of a real agent: shared keys, watches under faults, TLS and users."""

import contextlib
import http.client
import itertools
import json
import os
import ssl
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from msgspec import Raw

from coordd.messages.acl import AclConfigure, AclRemovePolicy, AclSetPolicy, AclSetToken, Grants
from coordd.messages.client import Write, Written
from coordd.messages.command import KvPut, encode
from coordd.messages.keyspace import SetHistory
from coordd.messages.query import ListPolicies, ListTokens, ResolveToken
from coordd.testing import Cluster
from coordd_agent.etcd.connection import wire
from tests.e2e.etcd_agent import EtcdAgent
from tests.support.agents import coordctl, run_coordctl
from tests.support.cluster import DirectConnection, ServerCluster
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S, wait_for

CHANGES = int(os.environ.get("COORDD_CHANGES", "120"))


@pytest.mark.promised
def test_all_apis_see_the_same_keys(cluster: ServerCluster, api: EtcdAgent) -> None:
    api.put("app/limit", "10")
    assert coordctl(cluster, "kv", "get", "app/limit").stdout.strip() == "10"
    with urllib.request.urlopen(f"{api.agent.http}/v1/kv/app/limit?raw", timeout=TIMEOUT_S) as reply:
        assert reply.read() == b"10"
    with cluster.client() as client:
        client.kv_put("app/limit", b"11")
        response = api.method("KV/Range", "RangeResponse")(wire.RangeRequest(key=b"app/limit"), timeout=TIMEOUT_S)
        pair = client.kv_get("app/limit")
    assert pair is not None
    assert (response.kvs[0].value, response.kvs[0].mod_revision, response.kvs[0].version) == (
        b"11",
        pair.modify_index,
        2,
    )


def test_lease_is_a_session_whose_revocation_deletes_its_keys(cluster: ServerCluster, api: EtcdAgent) -> None:
    lease = api.ask("lease/grant", {"TTL": 600})["ID"]
    api.put("live/a", "1", lease=int(lease))
    with urllib.request.urlopen(f"{api.agent.http}/v1/session/list", timeout=TIMEOUT_S) as reply:
        (session,) = json.load(reply)
    assert session["ID"].endswith(f"{int(lease):016x}"[-12:])
    with pytest.raises(urllib.error.HTTPError) as refused:
        api.ask("lease/revoke", {"ID": 0})
    refused.value.close()
    api.ask("lease/revoke", {"ID": lease})
    assert coordctl(cluster, "kv", "get", "live/a").returncode == 3


@pytest.mark.timeout(300 + CHANGES)
def test_watch_sends_every_change_once_under_faults() -> None:
    """The leader is killed or partitioned, or the agent is partitioned or killed. Only killing the agent may break the
    watch."""
    seen, breaks = list[tuple[int, str]](), set[int]()
    faults = itertools.cycle(["kill", "partition", "cut from agents"])
    with Cluster(3) as cluster, cluster.client(timeout=TIMEOUT_S) as client, contextlib.ExitStack() as stack:
        stack.callback(lambda: print(*(server.log for server in cluster.servers)))  # the cluster deletes its logs
        api = stack.enter_context(contextlib.closing(EtcdAgent(cluster)))
        api.wait_until_serving()
        start = client.kv_put("w/begin", b"").index + 1
        follower = threading.Thread(target=_follow, args=(api, start, seen, breaks), daemon=True)
        follower.start()
        for number in range(CHANGES):
            if number % 40 == 10:
                fault = next(faults)
                if fault == "cut from agents":
                    wait_for(lambda: _write_past_agent(cluster, api), "a write while the agent is cut off")
                    wait_for(lambda: seen[-1][1] == "past", "the event of that write")
                else:
                    getattr(cluster.leader(), fault)()
            if number % 40 == 30:
                cluster.heal()
                api.agent.kill()
                api.agent.start(registers=False)
            client.kv_put("w/number", str(number).encode())
        client.kv_put("w/number", b"last")
        follower.join(TIMEOUT_S)
        assert not follower.is_alive()
    assert [value for _, value in seen if value != "past"] == [*map(str, range(CHANGES)), "last"]
    assert [revision for revision, _ in seen] == sorted({revision for revision, _ in seen})
    assert len(breaks) <= CHANGES // 40, "a watch outlives all but its agent"


def test_json_watch_gets_unavailable_when_its_agent_stops(api: EtcdAgent) -> None:
    create = b'{"create_request": {"key": "YQ=="}}'
    with urllib.request.urlopen(f"http://{api.address}/v3/watch", create, TIMEOUT_S) as reply:
        assert json.loads(reply.readline())["result"]["created"]
        api.agent.stop()
        assert json.loads(reply.read())["error"]["grpc_code"] == grpc.StatusCode.UNAVAILABLE.value[0]


def test_watch_and_serializable_transaction_need_no_quorum() -> None:
    with Cluster(3) as cluster:
        api = EtcdAgent(cluster)
        try:
            api.wait_until_serving()
            revision = api.put("w/a", "1").header.revision
            survivor = cluster.leader()
            for server in cluster.servers:
                if server is not survivor:
                    server.kill()
            with contextlib.suppress(grpc.RpcError):  # until the leader's lease expires
                while True:
                    api.method("KV/Range", "RangeResponse")(wire.RangeRequest(key=b"a"), timeout=1)
            assert next(api.watch("w/", revision)).kv.value == b"1"
            txn = wire.TxnRequest(success=[{"request_range": {"key": b"w/a", "serializable": True}}])
            assert api.method("KV/Txn", "TxnResponse")(txn, timeout=TIMEOUT_S).responses[0].response_range.count == 1
        finally:
            api.close()


def test_large_revocation_reaches_its_watch_and_spares_other_waiters() -> None:
    """The lease has more keys than a server logs for one batch, and more bytes than the history keeps."""
    keys = [f"big/{number}".encode() for number in range(8_320)]
    with Cluster(1) as cluster, cluster.client(timeout=TIMEOUT_S) as client, ThreadPoolExecutor(1) as pool:
        client.write(SetHistory(keep_bytes=1 << 20))
        api = EtcdAgent(cluster)
        try:
            big, holder, waiter = (int(api.ask("lease/grant", {"TTL": 600})["ID"]) for _ in range(3))
            held = api.ask("lock/lock", {"name": "am9i", "lease": holder})
            waiting = pool.submit(api.ask, "lock/lock", {"name": "am9i", "lease": waiter})
            wait_for(lambda: client.kv_get(f"job/{waiter:x}"), "the waiter's key")
            quiet_from = api.put("quiet/a", "1").header.revision
            quiet = api.watch("quiet/", quiet_from)
            next(quiet)
            for first in range(0, len(keys), 128):
                puts = [
                    {"request_put": {"key": key, "value": bytes(200), "lease": big}}
                    for key in keys[first : first + 128]
                ]
                api.method("KV/Txn", "TxnResponse")(wire.TxnRequest(success=puts), timeout=TIMEOUT_S)
            deletions = api.watch("big/", api.put("big/first", "").header.revision)
            next(deletions)
            api.ask("lease/revoke", {"ID": big})
            api.put("quiet/a", "2")
            assert sorted(event.kv.key for event in itertools.islice(deletions, len(keys))) == sorted(keys)
            assert next(quiet).kv.value == next(api.watch("quiet/", quiet_from + 1)).kv.value == b"2"
            api.ask("lock/unlock", {"key": held["key"]})
            assert waiting.result(TIMEOUT_S)["key"] != held["key"]
        finally:
            api.close()


def _write_past_agent(cluster: Cluster, api: EtcdAgent) -> bool:
    """Write to the leader while the agent is partitioned from it. Return False if the leader changed meanwhile."""
    leader = cluster.leader()
    write = Write(Raw(encode(KvPut("w/unseen", b"past"))))
    cluster.links.cut(leader.links[:1], cut=True)
    with DirectConnection(leader, f"127.0.0.1:{leader.ports[1]}") as connection:
        before = connection.ask(write)
        wait_for(api.is_serving, "a read through a follower")
        after = connection.ask(write)
    cluster.heal()
    return isinstance(before, Written) and isinstance(after, Written)


def _follow(api: EtcdAgent, position: int, seen: list[tuple[int, str]], breaks: set[int]) -> None:
    """Watch until the last value, and record where the watch broke. `breaks` is a set, since one kill may break it twice."""
    while True:
        try:
            for event in api.watch("w/", position):
                seen.append((event.kv.mod_revision, event.kv.value.decode()))
                position = event.kv.mod_revision + 1
                if seen[-1][1] == "last":
                    return
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNAVAILABLE:
                raise
            breaks.add(position)


def test_tls_client_fails_over_between_agents(cluster: ServerCluster) -> None:
    files = str(cluster.directory)
    for words in (("ca", "create"), ("cert", "create", "host"), ("cert", "create", "app", "--client")):
        run_coordctl(cluster, "tls", *words, "--dir", files)
    names = {"cert_file": "host.pem", "key_file": "host-key.pem", "client_ca_file": "ca.pem"}
    tls = "tls = true\n[http.tls]\n" + "".join(f'{name} = "{files}/{file}"\n' for name, file in names.items())
    (https_port,) = own_ports(1)
    agents = [EtcdAgent(cluster, "a", tls), EtcdAgent(cluster, "b", f'{tls}address = "127.0.0.1:{https_port}"\n')]
    target = "ipv4:" + ",".join(api.address for api in agents)
    ca, key, certificate = ((cluster.directory / name).read_bytes() for name in ("ca.pem", "app-key.pem", "app.pem"))
    options = [("grpc.ssl_target_name_override", "localhost")]
    client = agents[0]
    client.channel = grpc.secure_channel(target, grpc.ssl_channel_credentials(ca, key, certificate), options)
    wait_for(lambda: _is_put(client), "the first write")
    agents[0].agent.kill()
    cluster.servers[0].kill()
    wait_for(lambda: _is_put(client), "the other agent to respond")
    client.channel = grpc.secure_channel(target, grpc.ssl_channel_credentials(ca), options)
    with pytest.raises(grpc.RpcError):
        client.put("a", "3")
    host, _, port = agents[1].address.partition(":")
    certificate = ssl.get_server_certificate((host, int(port)))
    run_coordctl(cluster, "tls", "cert", "create", "new", "--dir", files)
    for file in ("new.pem", "new-key.pem"):
        (cluster.directory / file).replace(cluster.directory / file.replace("new", "host"))
    agents[1].agent.reload()
    wait_for(lambda: ssl.get_server_certificate((host, int(port))) != certificate, "the new certificate")
    assert ssl.get_server_certificate((host, https_port)) == ssl.get_server_certificate((host, int(port)))
    context, url = ssl.create_default_context(cadata=ca.decode()), f"https://localhost:{https_port}/v1/kv/a?raw"
    with pytest.raises((OSError, http.client.HTTPException)):  # only etcd's port defers the check of the client
        urllib.request.urlopen(url, timeout=TIMEOUT_S, context=context)
    context.load_cert_chain(cluster.directory / "app.pem", cluster.directory / "app-key.pem")
    with urllib.request.urlopen(url, timeout=TIMEOUT_S, context=context) as response:
        assert response.read() == b"2"
    agents[1].agent.kill()


def _is_put(api: EtcdAgent) -> bool:
    try:
        return bool(api.put("a", "2"))
    except grpc.RpcError:
        return False


def test_users_have_the_permissions_of_their_roles(api: EtcdAgent) -> None:
    """A user's token has the same permissions in Consul's API."""
    api.put("conf/a", "1")
    for path, document in (
        ("auth/role/add", {"name": "root"}),
        ("auth/user/add", {"name": "root", "password": "r"}),
        ("auth/user/grant", {"user": "root", "role": "root"}),
        ("auth/role/add", {"name": "reader"}),
        ("auth/role/grant", {"name": "reader", "perm": {"key": "Y29uZi8=", "range_end": "Y29uZjA="}}),
        ("auth/user/add", {"name": "ann", "password": "a"}),
        ("auth/user/grant", {"user": "ann", "role": "reader"}),
        ("auth/enable", {}),
    ):
        api.ask(path, document)
    token = api.ask("auth/authenticate", {"name": "ann", "password": "a"})["token"]
    assert api.ask("kv/range", {"key": "Y29uZi9h"}, token)["count"] == "1"
    root = api.ask("auth/authenticate", {"name": "root", "password": "r"})["token"]
    put = ("kv/put", {"key": "Y29uZi9h", "value": "Mg=="})
    for (path, document), given, status in (
        (put, token, 403),
        (put, "", 400),
        (("auth/user/delete", {"name": "root"}), root, 400),
        (("auth/user/revoke", {"name": "root", "role": "root"}), root, 400),
        (("auth/role/delete", {"role": "root"}), root, 400),
    ):
        with pytest.raises(urllib.error.HTTPError) as refused:
            api.ask(path, document, given)
        assert refused.value.code == status
        refused.value.close()
    request = urllib.request.Request(f"{api.agent.http}/v1/kv/conf/a?raw", headers={"X-Consul-Token": token})
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as reply:
        assert reply.read() == b"1"


def test_auth_api_preserves_acl_settings_made_elsewhere(cluster: ServerCluster, api: EtcdAgent) -> None:
    """The default policy stays, and so do the rules of a role that are not key ranges."""
    for path, document in (
        ("auth/role/add", {"name": "root"}),
        ("auth/user/add", {"name": "root", "password": "r"}),
        ("auth/user/grant", {"user": "root", "role": "root"}),
        ("auth/role/add", {"name": "reader"}),
        ("auth/user/add", {"name": "ann", "password": "a"}),
        ("auth/user/grant", {"user": "ann", "role": "reader"}),
        ("auth/enable", {}),
    ):
        api.ask(path, document)
    root, ann = (api.ask("auth/authenticate", {"name": name, "password": name[0]})["token"] for name in ("root", "ann"))
    with cluster.client(token=root) as client:
        (policy,) = client.read(ListPolicies("etcd-reader")).value.policies
        rules = {**json.loads(policy.rules), "service": {"web": "read"}}
        client.write(AclSetPolicy(policy.id, policy.name, json.dumps(rules), description="by hand", here=True))
        span = {"key": "YQ==", "range_end": "Yw=="}  # the range [a, c)
        api.ask("auth/role/grant", {"name": "reader", "perm": span}, root)
        (policy,) = client.read(ListPolicies("etcd-reader")).value.policies
        assert json.loads(policy.rules) == {**rules, "key_range": {"a\0c": "read"}}
        assert policy.description == "by hand"
        assert "header" in api.ask("kv/range", span, ann), "exactly what the role may read"
        client.write(AclSetPolicy("first", "a-policy", "{}", here=False))
        (user,) = (token for token in client.read(ListTokens()).value.tokens if token.description == "ann")
        grants = Grants((*user.policies, "a-policy"))
        client.write(AclSetToken(user.accessor, b"", "ann", grants=grants, method=user.details.method))
        assert api.ask("auth/role/get", {"role": "reader"}, ann)["perm"] == [span], (
            "only the permissions of the user's own role"
        )

        client.write(AclRemovePolicy("first"))
        client.write(AclRemovePolicy(policy.id))
        client.write(AclConfigure("allow"))
        api.ask("auth/disable", {}, root)
        assert not client.read(ResolveToken()).value.enabled
        api.ask("auth/enable", {})
        resolved = client.read(ResolveToken()).value
        assert (resolved.enabled, resolved.default) == (True, "allow")


def test_concurrently_granted_permissions_are_all_kept(api: EtcdAgent) -> None:
    roles = [f"r{number}" for number in range(4)]
    for role in roles:
        api.ask("auth/role/add", {"name": role})
    api.ask("auth/user/add", {"name": "ann", "password": "a"})
    changes = [("user/grant", {"user": "ann", "role": role}) for role in roles]
    changes += [("role/grant", {"name": "r0", "perm": {"key": key}}) for key in ("YQ==", "Yg==", "Yw==", "ZA==")]
    with ThreadPoolExecutor(len(changes)) as pool:
        for _ in pool.map(lambda change: api.ask(f"auth/{change[0]}", change[1]), changes):
            pass
    assert api.ask("auth/user/get", {"name": "ann"})["roles"] == roles
    assert [permission["key"] for permission in api.ask("auth/role/get", {"role": "r0"})["perm"]] == [
        "YQ==",
        "Yg==",
        "Yw==",
        "ZA==",
    ]
