"""Fuzzes a server with well-typed but unusual requests of every kind, with and without permissions."""

from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, get_args

import msgspec
import pytest
from hypothesis import HealthCheck, given, seed, settings
from hypothesis import strategies as st

from coordd.messages import client as wire
from coordd.messages.command import AclBootstrap, Command, KvPut, RaiseFeatureLevel, encode
from coordd.messages.levels import SUPPORTED
from coordd.messages.query import KvGet
from coordd.raft.output import LogEvent
from tests.support.edge_cases import of_type
from tests.support.server.builders import write
from tests.support.server.harness import RequestHarness, run_until
from tests.unit.server.acl_setup import hashed

ROOT = "root secret"
COMMANDS = st.one_of(*(of_type(kind) for kind in get_args(Command) if kind is not RaiseFeatureLevel))
WRITES = st.builds(
    wire.Write,
    COMMANDS.map(lambda command: msgspec.Raw(encode(command))),
    client=st.integers(0, 2),
    number=st.integers(0, 3),
)
OTHERS = [of_type(kind) for kind in get_args(wire.Body) if kind is not wire.Write]
REQUESTS = st.tuples(WRITES | st.one_of(OTHERS), st.sampled_from([ROOT, ROOT, "", "unknown"]))


@pytest.mark.slow
@seed(7)
@settings(suppress_health_check=list(HealthCheck), database=None)
@given(requests=st.lists(REQUESTS, min_size=5, max_size=30), secured=st.booleans())
def test_no_request_causes_an_internal_error(requests: list[tuple[Any, str]], secured: bool) -> None:
    with TemporaryDirectory() as directory:
        server = RequestHarness(Path(directory), 1)
        server.become_leader()
        run_until(server, lambda: server.node.machine.feature_level == SUPPORTED)
        events: list[LogEvent] = []
        server.node.on_event = events.append
        if secured:
            server.write(AclBootstrap("root", hashed(ROOT)))
        for body, token in requests:
            server.send(body, token=token)
        server.advance(0.5)
        assert [str(event.values["trace"]) for event in events if event.name == "request failed"] == []
        server.become_leader()
        assert isinstance(server.request(write(KvPut("k", b"")), token=ROOT), wire.Written)
        assert isinstance(server.request(wire.Read(KvGet("k")), token=ROOT), wire.ReadResult)
        server.close()
