"""The results that `watch` and `template` use with restricted tokens, beyond their limits, and in outages."""

import json

import pytest

from coordd.access.authorizer import Authorizer
from coordd.access.rules import parse_rules
from coordd.client.protocol.visibility import classify
from coordd.errors import BusyError, ConflictError, DeniedError, NoLeaderError, NoPathError, TimedOutError
from coordd.messages import command as c
from coordd.messages import query as q
from coordd.messages.client import Consistency, ReadResult
from coordd_cli.watching.remote import RemoteQuery
from coordd_cli.watching.topology import ServerInstances
from tests.unit.cli.watching.driver import Driver

WEB = '{{range service "web"}}{{.Node}};{{end}}'
ALLOWED = '{{range ls "lb/allow"}}{{.Value}};{{end}}'
LOST = "may no longer read"


def rules(*nodes: str, keys: tuple[str, ...] = ()) -> str:
    named = {"service": ("web",), "node_prefix": nodes, "key_prefix": keys}
    return json.dumps({resource: dict.fromkeys(names, "read") for resource, names in named.items()})


def register(driver: Driver, node: str, *names: str, port: int = 80) -> None:
    services = tuple(c.ServiceDefinition(name, name, port=port) for name in names)
    driver.write(c.Register(node, "10.0.0.1", services=services))


@pytest.mark.parametrize("also", ["", '{{keyOrDefault "lb/allow/other" ""}}', '{{keyOrDefault "app/x" ""}}'])
def test_partly_visible_lists_may_become_empty(driver: Driver, also: str) -> None:
    driver.allow(rules("a", keys=("lb/allow/", "app/")))
    driver.put({"lb/allow/guest": "guest"})
    register(driver, "a", "web")
    driver.start(ALLOWED + WEB + also)
    for command in (c.KvDelete("lb/allow/guest"), c.Deregister("a")):
        driver.write(command)
        driver.settle()
    assert (driver.outputs, driver.notes) == (["guest;a;", "a;", ""], [])


@pytest.mark.parametrize("before", [("",), ("a", "b")])
@pytest.mark.parametrize("after", [("a",), ("z",), ()])
def test_result_is_kept_while_the_token_lacks_permissions(driver: Driver, before: tuple, after: tuple) -> None:
    driver.allow(rules(*before))
    register(driver, "a", "web")
    register(driver, "b", "web")
    driver.start(WEB)
    driver.allow(rules(*after))
    driver.advance(12)
    driver.write(c.Deregister("b"))
    driver.advance(1)
    assert driver.outputs == ["a;b;"]
    assert [LOST in note for note in driver.notes] == [True]
    driver.allow(rules(*before))
    driver.advance(6)
    assert driver.outputs == ["a;b;", "a;"]


@pytest.mark.parametrize("template", [WEB, "{{range nodes}}{{.Node}};{{end}}"])
def test_readable_rows_keep_changing_beside_lost_ones(driver: Driver, template: str) -> None:
    """A policy that was too wide is reverted, so access will never be restored."""
    driver.allow(rules("a", "b"))
    register(driver, "a1", "web")
    register(driver, "b1", "web")
    driver.start(template)
    driver.allow(rules("a"))
    driver.advance(6)
    register(driver, "a2", "web")
    driver.advance(6)
    driver.write(c.Deregister("a1"))
    driver.advance(6)
    assert driver.outputs == ["a1;b1;", "a1;a2;b1;", "a2;b1;"]
    assert [LOST in note for note in driver.notes] == [True]


def test_node_keeps_changing_beside_its_lost_services(driver: Driver) -> None:
    driver.allow(json.dumps({"node": {"a": "read"}, "service_prefix": {"": "read"}}))
    register(driver, "a", "db", "web")
    driver.write(c.Register("a", "10.0.0.1", checks=(c.CheckDefinition("alive", "alive", service_id="db"),)))
    driver.intercept = lambda query, reply: ReadResult(1, q.Health(())) if query == ServerInstances() else reply
    driver.start('{{with node "a"}}{{range .Services}}{{.ID}}:{{.Port}};{{end}}{{end}}')
    before = driver.latest.results[q.NodeCatalog("a")].value
    driver.allow(rules("a"))
    driver.advance(6)
    assert driver.latest.results[q.NodeCatalog("a")].value == before
    register(driver, "a", "web", port=81)
    driver.advance(6)
    driver.write(c.Deregister("a"))
    driver.advance(6)
    assert driver.outputs == ["db:80;web:80;", "db:80;web:81;", ""]
    assert [LOST in note for note in driver.notes] == [True]


def test_view_from_stricter_rules_drops_no_row_beside_lost_ones(driver: Driver) -> None:
    driver.allow(rules("a", "b"))
    register(driver, "a", "web")
    register(driver, "b", "web")
    driver.start(WEB)
    driver.allow(rules())
    driver.deliver_views()
    driver.allow(rules("a"))
    driver.answer_reads()
    driver.advance(12)
    assert driver.outputs == ["a;b;"]


def test_view_from_stricter_rules_is_not_judged_by_the_restored_ones(driver: Driver) -> None:
    driver.allow(rules("a"))
    register(driver, "a", "web")
    driver.start(WEB)
    driver.allow(rules())
    driver.deliver_views()
    driver.allow(rules("a"))
    driver.answer_reads()
    driver.settle()
    assert driver.outputs == ["a;"]


def test_deletion_shows_although_other_tokens_keep_changing(driver: Driver) -> None:
    driver.allow(rules("a"))
    register(driver, "a", "web")
    driver.start(WEB)
    driver.write(c.Deregister("a"))
    for number in range(2):
        driver.deliver_views()
        driver.allow(rules("a"))
        driver.write(c.AclPutPolicy(f"other{number}", "{}"))
        driver.answer_reads()
    assert driver.outputs == ["a;", ""]


def test_lost_node_does_not_hold_up_the_file(driver: Driver) -> None:
    driver.allow(rules("a", keys=("app/",)))
    register(driver, "a", "web")
    driver.start('{{keyOrDefault "app/x" "0"}}' + WEB)
    driver.allow(rules(keys=("app/",)))
    driver.advance(1)
    driver.put({"app/x": 1})
    driver.advance(1)
    assert driver.outputs == ["0a;", "1a;"]


def test_lost_prefix_holds_up_the_file_until_access_is_restored(driver: Driver) -> None:
    driver.allow(rules(keys=("lb/", "app/")))
    driver.put({"lb/allow/guest": "guest", "app/next": "a", "app/a": 1, "app/b": 2})
    driver.start('{{key (print "app/" (key "app/next")) | parseJSON | add 0}}' + ALLOWED)
    driver.allow(rules(keys=("app/",)))
    driver.put({"app/next": "b"})
    driver.settle()
    assert driver.outputs == ["1guest;"]
    driver.allow(rules(keys=("lb/", "app/")))
    driver.advance(6)
    assert driver.outputs == ["1guest;", "2guest;"]


def test_data_without_any_permission_is_an_error_at_the_start(driver: Driver) -> None:
    with pytest.raises(DeniedError, match="the keys below 'lb/allow'"):
        driver.start(ALLOWED)
    assert not driver.written


def test_hidden_data_that_is_needed_later_holds_up_the_file(driver: Driver) -> None:
    driver.start('{{if keyExists "app/on"}}on' + ALLOWED + "{{end}}")
    driver.put({"app/on": 1})
    driver.advance(6)
    assert (driver.outputs, "may not read the keys below 'lb/allow'" in driver.notes[0]) == ([""], True)
    driver.allow(rules(keys=("lb/allow/", "app/")))
    driver.advance(6)
    assert driver.outputs == ["", "on"]


@pytest.mark.parametrize("also", ["", '{{keyOrDefault "app/x" ""}}', '{{ls "secret"}}'])
def test_denied_key_is_an_error_in_any_source(driver: Driver, also: str) -> None:
    with pytest.raises(DeniedError, match="lacks permission 'key:read' on \"secret/x\""):
        driver.start('{{keyOrDefault "secret/x" "default"}}' + also)
    assert not driver.written


@pytest.mark.parametrize(
    ("query", "empty", "needed"),
    [
        (q.ListChecks(service="web"), q.Checks(()), {"node": {"a": "read"}, "service": {"web": "read"}}),
        (q.ListChecks(), q.Checks(()), {"node": {"a": "read"}}),
        (q.ListLocks("job"), q.Locks(()), {"lock": {"job": "read"}}),
        (q.ListLocks(), q.Locks(()), {"lock": {"job": "read"}}),
        (q.ListNodes(), q.Nodes(()), {"node": {"a": "read"}}),
        (q.NodeCatalog("a"), q.Catalog(()), {"node": {"a": "read"}}),
        (q.ListServices(), q.ServiceNames(()), {"service": {"web": "read"}}),
    ],
)
def test_empty_result_is_hidden_only_without_any_permission(query: q.Query, empty: q.QueryResult, needed: dict) -> None:
    def verdict(granted: dict) -> str:
        return classify(Authorizer([parse_rules(json.dumps(granted))]), query, None, empty)

    assert verdict(needed) == "valid"
    for resource in needed:
        assert verdict({other: needed[other] for other in needed if other != resource}) == "hidden"


def all_services(count: int) -> str:
    return f'{{{{range $n := loop {count}}}}}{{{{range service (print "s" $n)}}}}{{{{.Port}}}};{{{{end}}}}{{{{end}}}}'


@pytest.mark.slow
def test_thousands_of_services_need_few_subscriptions_and_renderings(driver: Driver) -> None:
    for first in range(0, 2000, 100):
        register(driver, f"n{first}", *(f"s{number}" for number in range(first, first + 100)))
    driver.start(all_services(2000))
    assert len(driver.subscriptions) <= 8
    assert driver.renderings <= 3
    register(driver, "n0", "s0", port=81)
    driver.settle()
    assert (driver.outputs, driver.notes) == (["80;" * 2000, "81;" + "80;" * 1999], [])


def test_each_spelling_of_a_service_gets_its_instances(driver: Driver) -> None:
    register(driver, "a", "s1")
    driver.start(all_services(40) + '{{len (service "S1")}}')
    assert driver.outputs == ["80;1"]


def test_services_beyond_the_limit_are_polled(driver: Driver) -> None:
    register(driver, "a", *(f"s{number}" for number in range(30)))
    driver.start(all_services(30), max_subscriptions=4)
    register(driver, "a", "s29", port=81)
    driver.advance(2)
    assert driver.outputs == ["80;" * 30, "80;" * 29 + "81;"]
    assert len(driver.subscriptions) == 4
    assert ["limit of 4 subscriptions" in note for note in driver.notes] == [True]


def test_refused_subscription_is_reported_and_polled(driver: Driver) -> None:
    driver.intercept = lambda query, reply: None
    driver.start(WEB)
    (subscription,) = driver.subscriptions.values()
    subscription.error = BusyError("too many subscriptions (at most 1,024)")
    driver.now += 1
    driver.step()
    driver.intercept = lambda query, reply: reply
    driver.settle()
    assert (driver.outputs, driver.subscriptions) == ([""], {})
    assert ["at most 1,024" in note for note in driver.notes] == [True]


@pytest.mark.parametrize("starts_in_outage", [False, True])
def test_outage_is_reported_once(driver: Driver, starts_in_outage: bool) -> None:
    if not starts_in_outage:
        driver.start(WEB + '{{ls "app/"}}')
    driver.intercept = lambda query, reply: None
    if starts_in_outage:
        driver.start(WEB)
    driver.advance(10)
    assert not driver.notes
    driver.advance(1)
    assert ["may be outdated" in note for note in driver.notes] == [True]
    driver.advance(30)
    driver.intercept = lambda query, reply: reply
    driver.advance(2)
    assert driver.notes[1:] == ["subscriptions are current again"]


@pytest.mark.parametrize(("age_s", "warnings"), [(0.0, 0), (60.0, 1), (None, 1)])
def test_single_run_waits_for_an_age_that_follows_its_view(driver: Driver, age_s: float | None, warnings: int) -> None:
    driver.intercept = lambda query, reply: None
    driver.start(WEB, once=True)
    ((number, subscription),) = driver.subscriptions.items()
    driver.intercept = lambda query, reply: reply
    driver.latest.received(number, driver.ask(subscription.query), driver.now)
    driver.intercept = lambda query, reply: None
    driver.step()
    if age_s is not None:
        subscription.freshness.confirm(driver.now - age_s, 3.0)
    driver.advance(4 if age_s is None else 1)
    assert (len(driver.outputs), ["may be outdated" in note for note in driver.notes]) == (1, [True] * warnings)


def test_view_that_waits_for_the_rules_ages(driver: Driver) -> None:
    driver.allow(rules("a"))
    register(driver, "a", "web")
    driver.start(WEB)
    driver.intercept = lambda query, reply: NoLeaderError("no leader") if query == q.ResolveToken() else reply
    driver.write(c.Deregister("a"))
    driver.advance(12)
    assert driver.outputs == ["a;"]
    assert ["may be outdated" in note for note in driver.notes] == [True]


def test_first_results_need_no_leader(driver: Driver) -> None:
    driver.intercept = lambda query, reply: (
        NoLeaderError("no leader") if driver.reads and driver.reads[0].consistency == "default" else reply
    )
    driver.allow(rules("a"))
    driver.start(WEB)
    driver.advance(1)
    assert driver.outputs == [""]


def test_missing_path_is_reported_once_and_waited_for(driver: Driver) -> None:
    no_path = NoPathError("No path to datacenter")
    driver.intercept = lambda query, reply: no_path if isinstance(query, RemoteQuery) else reply
    driver.put({"app/a": 1, "app/b": 2})
    driver.start('{{key "app/a@dc2"}}{{key "app/b@dc2"}}')
    driver.intercept = lambda query, reply: reply
    driver.settle()
    assert (driver.outputs, driver.notes) == (["12"], ["there is no path to datacenter dc2; waiting for one"])


def test_partition_does_not_freeze_a_template_that_drops_a_remote_key(driver: Driver) -> None:
    driver.put({"app/mode": "both", "app/a": 1, "app/b": 2})
    driver.start('{{key "app/mode"}} {{key "app/a@dc2"}}{{if eq (key "app/mode") "both"}}{{key "app/b@dc2"}}{{end}}')
    no_path = NoPathError("No path to datacenter")
    driver.intercept = lambda query, reply: no_path if isinstance(query, RemoteQuery) else reply
    for mode in ("failover", "local"):
        driver.put({"app/mode": mode})
        driver.advance(1)
    assert driver.outputs == ["both 12", "failover 1", "local 1"]


def start_single_run(driver: Driver, consistency: Consistency, failure: Exception | None) -> None:
    """Start a run whose view of its keys lags, and which has none of its service. Consistent reads return `failure`."""

    def intercept(query, reply):
        if any(read.query == query and read.consistency == "consistent" for read in driver.reads):
            return failure or reply
        if isinstance(query, q.KvList):
            return cached
        return None if isinstance(query, q.ServiceHealth) and driver.now < 30 else reply

    driver.put({"app/x": "old"})
    cached = driver.ask(q.KvList("app/"))
    driver.put({"app/x": "new"})
    driver.intercept = intercept
    driver.start('{{range ls "app/"}}{{.Value}}{{end}}' + WEB, consistency=consistency, once=True)
    driver.advance(29)
    assert not driver.written


@pytest.mark.parametrize(("consistency", "output"), [("default", "new"), ("consistent", "new"), ("stale", "old")])
def test_single_run_waits_for_all_data_and_reads_it_from_the_leader(
    driver: Driver, consistency: Consistency, output: str
) -> None:
    start_single_run(driver, consistency, None)
    driver.advance(1)
    assert (driver.outputs, driver.core.is_done) == ([output], True)


@pytest.mark.parametrize("failure", [NoLeaderError(), ConflictError("the keys keep changing")])
def test_consistent_run_fails_instead_of_writing_old_data(driver: Driver, failure: Exception) -> None:
    start_single_run(driver, "consistent", failure)
    with pytest.raises(type(failure)):
        driver.advance(1)
    assert not driver.written


@pytest.mark.parametrize("failure", [NoLeaderError(), TimedOutError("late"), ConflictError("the keys keep changing")])
def test_single_run_falls_back_to_the_cache(driver: Driver, failure: Exception) -> None:
    start_single_run(driver, "default", failure)
    driver.advance(1)
    assert (driver.outputs, driver.core.is_done) == (["old"], True)
    assert sum("using cached data" in note for note in driver.notes) == 1


@pytest.mark.parametrize(("consistency", "timeout_s"), [("default", 3.0), ("consistent", None)])
def test_wait_for_data_counts_toward_the_timeout_of_the_fallback(
    driver: Driver, consistency: Consistency, timeout_s: float | None
) -> None:
    timeouts = set()
    start_single_run(driver, consistency, None)
    driver.intercept = lambda query, reply: timeouts.update(read.timeout_s for read in driver.reads) or reply
    driver.advance(1)
    assert timeouts == {timeout_s}


def test_single_run_does_not_fall_back_after_a_denial(driver: Driver) -> None:
    start_single_run(driver, "default", DeniedError("the token was deleted"))
    with pytest.raises(DeniedError):
        driver.advance(1)


def test_single_run_falls_back_only_in_the_datacenter_without_a_leader(driver: Driver) -> None:
    driver.put({"app/a": 1, "app/b": 2})
    driver.intercept = lambda query, reply: (
        NoLeaderError()
        if isinstance(query, RemoteQuery) and any(read.query == query for read in driver.reads)
        else reply
    )
    driver.start('{{key "app/a"}}{{key "app/b@dc2"}}', consistency="default", once=True)
    assert driver.outputs == ["12"]
    assert [each.query for each in driver.subscriptions.values()] == [RemoteQuery("dc2", q.KvGet("app/b"))]
