"""What a template writes, and when its command runs."""

import random
from pathlib import Path
from unittest import mock

import pytest

from coordd.errors import ConflictError, CoorddError, DeniedError
from coordd.messages import command as c
from coordd.messages import query as q
from coordd_cli.watching import changes
from coordd_cli.watching.batches import Planner, divide
from coordd_cli.watching.go import cluster_functions
from coordd_cli.watching.templates import ConsulTemplate, Template
from tests.unit.cli.support import instance
from tests.unit.cli.watching.driver import Driver

pytestmark = pytest.mark.slow


MIXED = "can't be read in one transaction"


@pytest.mark.parametrize(
    ("consul", "texts"),
    [
        (True, ['{{key "app/user"}} {{key "app/password"}}']),
        (True, ['{{key "app/user"}}', '{{range ls "app/db"}}{{.Value}}{{end}}']),
        (False, ['{{key("app/user")}}', '{{key("app/password")}}']),
        (False, ['{{key("app/user")}} {{key("app/release/" ~ key("app/password"))}}']),
    ],
)
def test_keys_of_one_round_are_from_one_state(driver: Driver, consul: bool, texts: list[str]) -> None:
    for number in range(5):
        driver.put(dict.fromkeys(("app/user", "app/password", "app/db/x", f"app/release/{number}"), number))
        driver.settle() if number else driver.start(*texts, consul=consul)
    assert driver.outputs == [f"{number} {number}" for number in range(5)]
    assert (len(driver.subscriptions), driver.runs, driver.notes, driver.now) == (1, 5, [], 0)


def test_round_waits_for_data_that_the_token_has_lost(driver: Driver) -> None:
    both, one = '{"key_prefix": {"app/": "read", "tls/": "read"}}', '{"key_prefix": {"app/": "read"}}'
    driver.put({"tls/cert": "cert", "app/key": 1})
    driver.allow(both)
    driver.start('{{range ls "tls/"}}{{.Value}}{{end}}', '{{key "app/key"}}')
    driver.allow(one)
    driver.put({"app/key": 2})
    driver.advance(6)
    assert (driver.outputs, driver.runs) == (["cert 1"], 1)
    assert any("'tls/'; no file is written" in note for note in driver.notes)
    driver.allow(both)
    driver.advance(6)
    assert driver.outputs == ["cert 1", "cert 2"]


def test_failed_command_is_retried_while_a_template_fails(driver: Driver) -> None:
    driver.put({"app/cert": 1, "app/key": 1})
    driver.command_hangs = True
    driver.start('{{key "app/cert"}}', '{{key "app/key"}}')
    driver.write(c.KvDelete("app/key"))
    driver.put({"app/cert": 2})
    driver.settle()
    driver.command_hangs = False
    driver.core.command_ended(CoorddError("reload has failed"), driver.now)
    driver.advance(10)
    assert (driver.outputs, driver.runs, driver.core.is_due) == (["1 1"], 2, False)


def test_due_command_waits_for_files_that_a_crash_may_have_mixed(driver: Driver) -> None:
    driver.start("cert", '{{key "app/key"}}', is_due=True)
    driver.advance(10)
    assert (driver.outputs, driver.runs) == ([], 0)


def test_single_round_fails_for_hidden_data(driver: Driver) -> None:
    driver.put({"tls/cert": "cert"})
    with pytest.raises(DeniedError, match="tls/"):
        driver.start("text", '{{ls "tls/"}}', once=True)
    assert not driver.written


def test_default_is_returned_unconverted(driver: Driver) -> None:
    driver.start('{{key("app/x", 0)}} {{key("app/x", false)}} {{key("app/x", 5) + 1}}', consul=False)
    assert driver.outputs == ["0 False 6"]


@pytest.mark.parametrize("text", ['{{len (service "primarY.pg")}}', '{{service("pg", tag="primarY")|length}}'])
def test_tags_match_in_any_case(driver: Driver, text: str) -> None:
    services = tuple(c.ServiceDefinition(tag, "pg", (tag,)) for tag in ("Primary", "replica"))
    driver.write(c.Register("n", "10.0.0.1", services=services))
    driver.start(text, consul="len " in text)
    assert driver.outputs == ["1"]


def test_name_built_from_a_missing_result_is_no_error(driver: Driver) -> None:
    """The first rendering asks for `/x`, which the token may not read."""
    driver.put({"app/where": "app", "app/x": "found"})
    driver.start('{{key(key("app/where") ~ "/x")}}', consul=False, once=True)
    assert (driver.outputs, driver.core.is_done) == (["found"], True)


@pytest.mark.parametrize(("count", "sources"), [(256, 1), (257, 2), (1000, 4)])
def test_keys_beyond_a_transaction_are_followed_with_a_warning(driver: Driver, count: int, sources: int) -> None:
    driver.start(f'{{% for n in range({count}) %}}{{{{key("app/%d" % n, "")}}}}{{% endfor %}}', consul=False)
    driver.put({"app/255": "x"})
    driver.settle()
    assert (driver.outputs, len(driver.subscriptions)) == (["", "x"], sources)
    assert [MIXED in note for note in driver.notes] == [True] * (sources > 1)


def test_keys_within_a_listed_prefix_take_no_steps(driver: Driver) -> None:
    for first in (0, 200):
        driver.put({f"app/{number:03}": 1 for number in range(first, first + 200)})
    driver.start('{{range ls "app/"}}{{key .Path}}{{end}}')
    assert (driver.outputs, driver.notes) == (["1" * 400], [])


def test_values_that_outgrow_a_transaction_are_followed_with_a_warning(driver: Driver) -> None:
    driver.start('{% for n in range(5) %}{{key("app/%d" % n, "")|length}} {% endfor %}', consul=False)
    for number in range(5):
        driver.write(c.KvPut(f"app/{number}", b"x" * 500_000))
    driver.settle()
    assert driver.outputs == ["0 " * 5, "500000 " * 5]
    assert [MIXED in note for note in driver.notes] == [True]


def test_transaction_across_groups_is_divided(driver: Driver) -> None:
    def by_group(query, reply):
        groups = {step.look.name[4] for step in getattr(query, "steps", ())}
        return ConflictError("the keys are in several groups") if len(groups) > 1 else reply

    driver.intercept = by_group
    driver.put({"app/a1": 1, "app/a2": 2, "app/b1": 3, "app/b2": 4})
    driver.start('{{key "app/b2"}}{{key "app/a1"}}{{key "app/b1"}}{{key "app/a2"}}', once=True)
    assert (driver.outputs, len(driver.subscriptions), driver.core.is_done) == (["4132"], 2, True)
    assert [MIXED in note for note in driver.notes] == [True]


def test_prefix_across_groups_is_polled(driver: Driver) -> None:
    def refuse_subscriptions(query, reply):
        return ConflictError("the keys are in several groups") if driver.subscriptions else reply

    driver.intercept = refuse_subscriptions
    driver.start('{{len (ls "app/")}}')
    driver.put({"app/a": 1})
    driver.advance(2)
    assert driver.outputs == ["0", "1"]
    assert ["several groups; polling" in note for note in driver.notes] == [True]


def test_polled_prefix_keeps_its_output_while_it_has_no_snapshot(driver: Driver) -> None:
    def intercept(query, reply):
        if driver.subscriptions:
            return ConflictError("the keys are in several groups")
        return ConflictError("the keys keep changing", reason="LIST_KEEPS_CHANGING") if 0 < driver.now < 4 else reply

    driver.intercept = intercept
    driver.start('{{len (ls "app/")}}')
    driver.put({"app/a": 1})
    driver.advance(6)
    assert driver.outputs == ["0", "1"]


def test_divided_results_equal_those_of_single_queries(driver: Driver) -> None:
    rng = random.Random(1)

    def name() -> str:
        return "app/" + "".join(rng.choices("a/é\U0001f600\uffff", k=rng.randrange(4)))

    driver.put({name(): number for number in range(60)})
    for _ in range(30):
        queries = {rng.choice((q.KvGet, q.KvGet, q.KvList))(name()) for _ in range(rng.randrange(1, 8))}
        ((source, answered),) = Planner().plan(queries).items()
        assert divide(source, answered, driver.ask(source).value) == {one: driver.ask(one).value for one in queries}


def test_file_is_written_although_the_list_of_services_keeps_growing(driver: Driver) -> None:
    driver.start("{% for one in services() %}{{service(one.service)|length}}{% endfor %}", consul=False)
    for number in range(6):
        driver.write(c.Register("n", "10.0.0.1", services=(c.ServiceDefinition(f"s{number}", f"s{number}"),)))
        driver.deliver_views()
    assert len(driver.outputs[-1]) >= 4
    driver.settle()
    assert driver.outputs[-1] == "1" * 6


def test_hanging_command_is_reported_and_retried_after_it_is_killed(driver: Driver) -> None:
    driver.command_hangs = True
    driver.start('{{keyOrDefault "app/x" "old"}}', command="reload")
    driver.put({"app/x": "new"})
    driver.advance(10)
    assert not driver.notes
    driver.advance(20)
    assert [note.startswith("reload has been running for 11 s") for note in driver.notes] == [True]
    assert driver.outputs == ["old"]
    for runs in (2, 3):  # first for the change, then after the backoff
        driver.core.command_ended(CoorddError("reload was killed"), driver.now)
        driver.advance(2)
        assert (driver.runs, driver.outputs) == (runs, ["old", "new"])
    driver.core.command_ended(None, driver.now)
    driver.advance(10)
    assert (driver.runs, driver.core.is_due) == (3, False)


def test_settle_batches_changes(driver: Driver) -> None:
    driver.start('{{keyOrDefault "app/x" "0"}}', settle_s=5.0)
    for number in range(1, 4):
        driver.put({"app/x": number})
        driver.advance(1)
    assert driver.outputs == ["0"]
    driver.advance(3)
    assert driver.outputs == ["0", "3"]


def test_repeated_call_converts_its_result_once(tmp_path: Path) -> None:
    web = q.Health(tuple(instance("web", f"n{number}") for number in range(20)))
    (go := tmp_path / "go").write_text('{{range service "web"}}{{len (service "web")}} {{end}}')
    (jinja := tmp_path / "jinja").write_text(
        '{% for one in service("web") %}{{service("web")|length}} {% set _ = service("web").pop() %}{% endfor %}'
    )
    for template, module, name in (
        (ConsulTemplate(go, str), cluster_functions, "_instance"),
        (Template(jinja), changes, "instance_document"),
    ):
        with mock.patch.object(module, name, wraps=getattr(module, name)) as convert:
            assert template.render(lambda _: web).text == "20 " * 20
        assert convert.call_count == 20


def test_jinja_whitespace_is_as_documented(tmp_path: Path) -> None:
    (path := tmp_path / "t.j2").write_bytes(b"  {% if 1 %}\na{# c #}\nb{% endif +%}\r\n {%+ set x = 1 %}c{# c +#}\nd\n")
    assert Template(path).render(lambda _: None).text == "a\nb\n c\nd\n"


def test_missing_include_is_explained(tmp_path: Path) -> None:
    (path := tmp_path / "t.j2").write_text('{% include "../x.j2" %}')
    assert "there is no template '../x.j2'" in Template(path).render(lambda _: None).fault
