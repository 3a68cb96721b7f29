"""Reports each trial as a test, and checks that the cases and the manual's table are complete."""

import asyncio
import re
from collections.abc import Callable, Iterator
from importlib import import_module

import pytest

from tests.e2e.clients import faults
from tests.e2e.clients.cases import CASES
from tests.e2e.clients.deployment import deploy
from tests.e2e.clients.differences import AGENT_STOPS, Situation, listed_errors, read_table
from tests.e2e.clients.facade import is_data
from tests.e2e.clients.faults import Fault
from tests.e2e.clients.rounds import CLIENTS, ROUNDS, Trials, run_round
from tests.e2e.clients.trial import Variant
from tests.reference import python as reference
from tests.support.runner.needs import is_there

pytestmark = [pytest.mark.xdist_group("contract"), pytest.mark.timeout(900)]

Results = Callable[[Fault], Trials]

IN_THE_GATE = (faults.NO_FAULT, faults.LEADER_KILLED, faults.AGENT_KILLED)
NEEDS_OF_ROUTES = {"proxy": "nginx", "released_agent": "history"}

_ONLY_FOR_THE_CLIENT = {"Freshness.confirm", "Freshness.lapse"}
"""A client calls these itself, on the object that an application reads."""


def can_run(variant: Variant) -> bool:
    return variant.route not in NEEDS_OF_ROUTES or is_there(NEEDS_OF_ROUTES[variant.route])


def marks(fault: Fault, variant: Variant) -> list[pytest.MarkDecorator]:
    needs = [pytest.mark.needs(NEEDS_OF_ROUTES[variant.route])] if variant.route in NEEDS_OF_ROUTES else []
    return needs if fault in IN_THE_GATE else [*needs, pytest.mark.extended]


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Results]:
    """Yield a function that runs a fault's round on first use."""
    rounds: dict[Fault, Trials] = {}

    def get(fault: Fault) -> Trials:
        if fault not in rounds:
            assert all(rounds.values()), "an earlier round has left the cluster broken"
            rounds[fault] = {}
            variants = [variant for variant in ROUNDS[fault] if can_run(variant)]
            rounds[fault] = asyncio.run(run_round(deployment, fault, variants))
        assert rounds[fault], "the round has failed: see its first test"
        return rounds[fault]

    with deploy(tmp_path_factory.mktemp("contract")) as deployment:
        yield get


@pytest.mark.parametrize("case", CASES)
@pytest.mark.parametrize(
    ("fault", "variant"),
    [
        pytest.param(fault, each, id=f"{fault.name}-{each.name}", marks=marks(fault, each))
        for fault in ROUNDS
        for each in ROUNDS[fault]
    ],
)
def test_case(results: Results, fault: Fault, variant: Variant, case: str) -> None:
    if failure := results(fault)[variant, case].failure:
        raise failure


def test_table_has_the_situations_of_the_suite() -> None:
    assert list(read_table()) == [situation.value for situation in Situation]


@pytest.mark.extended
@pytest.mark.parametrize("variant", CLIENTS, ids=lambda variant: variant.name)
def test_table_lists_only_errors_that_occur(results: Results, variant: Variant) -> None:
    rounds = results(faults.AGENT_KILLED), results(faults.AGENT_DOWN)
    raised = {name for trials in rounds for case in CASES for name in trials[variant, case].raised}
    assert raised == listed_errors(variant.client, *AGENT_STOPS, outlasts_timeout=True)


def list_public_names() -> dict[str, set[str]]:
    """Return the classes and functions of the library's reference with their members, apart from plain data."""
    names: dict[str, set[str]] = {}
    for section in reference.page().split("\n## ")[1:]:
        module, (_, *definitions) = section.partition("\n")[0], section.split("\n### ")
        for definition in definitions if module in ("coordd.client", "coordd.client.transactions") else ():
            name = definition.partition("\n")[0]
            if "\nAn alias of " not in definition and not is_data(getattr(import_module(module), name)):
                members = re.findall(r"^- `([a-z]\w*)(?!\w|`:)", definition, re.MULTILINE)
                names.setdefault(name, set()).update(members)
    return names


@pytest.mark.parametrize("variant", CLIENTS, ids=lambda variant: variant.name)
def test_every_public_name_has_a_case(results: Results, variant: Variant) -> None:
    names = list_public_names()
    clients = {name: names.pop(name) for name in ("AnyClient", "Client", "HttpClient")}
    names["Client"] = clients["AnyClient"] | clients[variant.client.removeprefix("Async")]
    names["Election"] -= names["Lock"]
    assert names.pop("AnySubscribed") == names["Subscribed"]
    if variant.is_async:
        del names["Subscribed"]
    public = {*names, *(f"{name}.{member}" for name in names for member in names[name])}
    assert {"connect", "Client.kv_put", "Lock.lost", "WorkQueue.take"} <= public
    used = {name for case in CASES for name in results(faults.NO_FAULT)[variant, case].used}
    assert public - used == _ONLY_FOR_THE_CLIENT
