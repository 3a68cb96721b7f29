"""Tests how the benchmark of partial failures plans its trials, and computes its results from events."""

import math
from typing import Any

import pytest

from tests.bench.faults.faults import FAULTS, plan_waves
from tests.bench.faults.results import Result, check_delay, failed_percent, longest_outage, missing_instances, tables
from tests.bench.faults.workload import FAILING, HEALTHY


def request(kind: str, start: float, at: float, error: str = "") -> dict[str, Any]:
    return {"event": kind, "start": start, "at": at, "error": error}


def answer(service: str, at: float, *addresses: str) -> dict[str, Any]:
    return {"event": "dns", "service": service, "at": at, "addresses": list(addresses)}


def test_outage_is_ended_only_by_an_acknowledged_small_write() -> None:
    events = [request("write", 0, 1), request("write", 9, 11), request("write", 11, 18), request("write", 19, 19)]
    events += [request("write", 12, 14, "timed out"), request("large", 14, 15)]
    assert longest_outage(events, 10, 20) == 7


def test_outage_without_recovery_lasts_until_the_end() -> None:
    assert longest_outage([request("write", 10, 11)], 10, 50) == 39
    assert longest_outage([], 10, 50) == 40


def test_failed_writes_are_counted_by_their_start() -> None:
    first = [request("write", 9, 12, "timed out"), request("write", 19, 29, "timed out")]
    second = [request("write", at, at) for at in (10, 11, 12, 20)]
    assert failed_percent([first, second], 10, 20) == 25


def test_instance_is_missing_if_another_host_misses_it_once_during_the_fault() -> None:
    hosts = {
        "a": [answer(HEALTHY, 1, "a"), answer(HEALTHY, 2, "a", "b", "c"), answer(FAILING, 11)],
        "b": [answer(HEALTHY, 11, "a", "b"), answer(HEALTHY, 12, "a", "b", "c")],
        "c": [],
    }
    assert missing_instances(hosts, 10) == {"c"}
    assert missing_instances({"a": [answer(HEALTHY, 11, "b")], "b": []}, 10) == set()


def test_check_delay_ends_when_the_instance_is_gone_for_good() -> None:
    flapping = [answer(FAILING, 11, "b"), answer(FAILING, 12, "a", "b"), answer(FAILING, 14, "b"), answer(FAILING, 30)]
    hosts = {"a": [request("check", 10, 20, "timed out"), answer(FAILING, 11, "a")], "b": [request("check", 10, 10)]}
    assert check_delay(hosts | {"b": hosts["b"] + flapping}) == 4
    assert check_delay(hosts | {"b": hosts["b"] + flapping[:2]}) == math.inf


@pytest.mark.parametrize("field", ["locks_lost", "sessions_lost", "instances_lost"])
def test_only_losses_fail_a_run(field: str) -> None:
    slow = Result(60.0, 100.0, 0, 0, 0, math.inf, 500.0, 128)
    assert not slow.has_losses
    assert slow._replace(**{field: 1}).has_losses


def test_tables_show_the_worst_repeat_of_each_product() -> None:
    repeats = [Result(0.54, 0, 2, 0, 0, math.inf), Result(3.0, 9.6, 0, 1, 0, 1.0)]
    burst = Result(1.0, 0, 0, burst_mb=64.2, burst_failed=3)
    text = tables({"kill": {"x": repeats, "y": [Result(1.0, 0, 0)]}, "upload": {"x": [], "y": [burst]}})
    first, second = (table.splitlines() for table in text.split("\n\n"))
    assert first[0].startswith("| Fault: x / y |")
    assert first[2] == "| kill | 3.0 / 1.0 | 10 / 0 | 2 / 0 | 1 / - | 0 / - | never / - |"
    assert second[1:] == ["|---|---|---|", "| upload | error / 64 | error / 3 |"]


@pytest.mark.parametrize("jobs", [1, 3, 5])
def test_waves_have_each_trial_once_and_keep_bursts_apart(jobs: int) -> None:
    waves = plan_waves([*FAULTS] * 2, jobs)
    assert sorted(fault for wave in waves for fault in wave) == sorted([*FAULTS] * 2)
    assert max(map(len, waves)) == jobs
    assert all(len({FAULTS[fault].burst is None for fault in wave}) == 1 for wave in waves)
