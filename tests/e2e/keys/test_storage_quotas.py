"""A storage quota on real processes, with the library on the agent's socket and over HTTP."""

from functools import partial

import pytest

from coordd.client import Client, HttpClient
from coordd.client.transactions import put
from coordd.errors import InvalidError
from coordd.messages.key_quotas import SetQuota
from coordd.testing import Cluster


def test_refusal_has_its_reason_on_each_path() -> None:
    with Cluster() as cluster, cluster.agent() as agent:
        with cluster.client() as admin:
            for key in ("a/1", "a/2"):
                admin.kv_put(key, bytes(1 << 19))
            admin.write(SetQuota("a/", 1 << 20))
        with Client(agent=str(agent.socket)) as local, HttpClient(agent.http) as http:
            for client in (local, http):
                for write in (partial(client.kv_put, "a/new", ""), partial(client.transact, [put("a/new", "")])):
                    with pytest.raises(InvalidError, match="quota exceeded") as refused:
                        write()
                    assert refused.value.reason == "QUOTA_EXCEEDED"
