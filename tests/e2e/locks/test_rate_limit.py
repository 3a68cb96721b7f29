"""Successive short jobs under a rate limit, over HTTP and with the fewest permissions."""

import pytest

from coordd.client import HttpClient, RateLimit
from coordd.errors import TimedOutError
from coordd.messages.command import AclPutPolicy, AclPutToken
from tests.e2e.manual.cluster import ManualCluster
from tests.support.state.harness import hashed
from tests.support.waiting import TIMEOUT_S


def test_next_job_waits_with_only_the_permissions_of_a_lock(manual: ManualCluster) -> None:
    with manual.client() as root:
        root.write(AclPutPolicy("rate", '{"lock": {"api": "write"}, "session_prefix": {"": "write"}}'))
        root.write(AclPutToken("rate", hashed("rate"), ("rate",)))
    with HttpClient(manual.agents[0].http, token="rate", timeout=TIMEOUT_S) as client:
        with RateLimit(client, "api", 0.001, ttl=3600) as limit:
            limit.wait(timeout=0)
        with RateLimit(client, "api", 0.001, ttl=3600) as limit, pytest.raises(TimedOutError):
            limit.wait(timeout=0)
