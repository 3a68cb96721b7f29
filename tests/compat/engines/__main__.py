"""Run the scenario of container life against real engines. It needs root."""

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from ipaddress import ip_address, ip_network
from pathlib import Path

import dns.message
import dns.query
import dns.rdatatype

from tests.compat.engines import scenario
from tests.compat.engines.guide import check_guide
from tests.compat.engines.hosts import ENGINES, HOST_ADDRESS, ISOLATED, Engine, fetch, prepare_host, programs_of
from tests.compat.engines.recording import Recorder
from tests.compat.engines.rollout import check_rollout
from tests.support.agents import AgentProcess
from tests.support.cluster import ServerCluster
from tests.support.packages import LEFT_OUT, LeftOutError
from tests.support.waiting import TIMEOUT_S, wait_for

Answers = dict[str, list[tuple[str, int]]]
_STAYS_S = 1.5
"""How long a right answer must last, so that a step without a change is tested too."""


def resolve_all(agent: AgentProcess) -> Answers:
    answers: Answers = {}
    for name in scenario.NAMES:
        query = dns.message.make_query(f"{name}.service.coord", "SRV")
        reply = dns.query.tcp(query, "127.0.0.1", TIMEOUT_S, agent.dns_port)
        addresses = {rrset.name: str(rrset[0]) for rrset in reply.additional if rrset.rdtype == dns.rdatatype.A}
        if found := sorted((addresses[record.target], record.port) for rrset in reply.answer for record in rrset):
            answers[name] = found
    return answers


def place_of(address: str) -> str:
    networks = (network for network, subnet in scenario.SUBNETS.items() if ip_address(address) in ip_network(subnet))
    return "host" if address == HOST_ADDRESS else next(networks)


def reached(name: str, address: str, port: int) -> str:
    """Connect to an answer, and return the instance as the scenario writes it."""
    place = place_of(address)
    if not port:
        return f"portless@{place}"
    return f"{'udp' if name.startswith('udp.') else fetch(address, port, from_neighbour=place == 'host')}@{place}"


def instances(answers: Answers) -> dict[str, list[str]]:
    return {name: sorted(reached(name, *answer) for answer in found) for name, found in answers.items()}


def check_step(agent: AgentProcess, expected: dict[str, list[str]], timeout_s: float) -> tuple[str, bool]:
    """Wait until DNS leads to the expected instances. Return what to print, and whether it does."""
    places = {name: sorted(instance.partition("@")[2] for instance in found) for name, found in expected.items()}
    answered_at = begun = time.monotonic()

    def is_right() -> bool:
        nonlocal answered_at
        answers, answered_at = resolve_all(agent), time.monotonic()
        # The places come first, because a connection to a dead address takes seconds.
        found = {name: sorted(place_of(address) for address, _ in rows) for name, rows in answers.items()}
        return found == places and instances(answers) == expected

    with contextlib.suppress(AssertionError):
        wait_for(is_right, timeout_s=timeout_s)
        took_s = answered_at - begun
        time.sleep(_STAYS_S)
        wait_for(is_right, timeout_s=timeout_s)  # the agent may only now have noticed a restart
        return f"{took_s:.1f} s", True
    return f"FAILED: expected {expected}, reached {instances(resolve_all(agent))}", False


def run_scenario(name: str, directory: Path, options: argparse.Namespace) -> bool:
    prepare_host(directory)
    engine = Engine(name, directory)
    with (
        engine.running(),
        ServerCluster(directory / "cluster") as cluster,
        AgentProcess(cluster, "a", address=HOST_ADDRESS, source=options.source) as agent,
    ):
        print(f"== {engine.command('--version').strip()}", flush=True)
        cluster.bootstrap()
        agent.configure(
            f'[containers]\nsocket = "{engine.socket}"\n' + ("" if options.source else "environment = true")
        )
        agent.start()
        if not options.source and not options.record:
            outcome, is_right = check_rollout(engine, agent, directory / "nginx")
            print(f"{name}: a rolling restart: {outcome}", flush=True)
            if options.only_rollout or not is_right:
                return is_right
        recorder = Recorder(engine) if options.record else None

        def restart_engine() -> None:
            nonlocal failures
            engine.stop()
            if name == "docker":  # it stops its containers too
                outcome, is_right = check_step(agent, {}, options.timeout)
                failures += not is_right
                print(f"{name}: the engine stops: {outcome}", flush=True)
            engine.start()
            if recorder:
                recorder.subscribe()

        actions = {
            scenario.STOP_AGENT: agent.stop,
            scenario.START_AGENT: agent.start,
            scenario.RESTART_ENGINE: restart_engine,
        }
        failures = 0
        recorded = list(scenario.steps_of(name))
        for number, (step, expected) in enumerate((*recorded, *scenario.steps_of(name, scenario.CHECK_STEPS))):
            for command in step.commands:
                actions[command]() if command in actions else engine.command(command)
            outcome, is_right = check_step(agent, expected, options.timeout)
            failures += not is_right
            print(f"{name}: {step.title}: {outcome}", flush=True)
            if recorder and number < len(recorded):
                recorder.finish_step(step.title, resolve_all(agent))
        print(*(f"{name}: logged: {line}" for line in (*agent.events("warning"), *agent.events("error"))), sep="\n")
        if recorder and not failures:
            recorder.save(name)
    return not failures


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.compat.engines", description=__doc__)
    parser.add_argument("engines", nargs="*", default=ENGINES, metavar="ENGINE", help=", ".join(ENGINES))
    parser.add_argument("--record", action="store_true", help="save the replies for the gate")
    parser.add_argument("--only-rollout", action="store_true", help="stop after the rolling restart")
    parser.add_argument("--only-guide", action="store_true", help="run only the recipe of docs/containers.md")
    parser.add_argument("--source", default="", help="the PYTHONPATH of another version of the agent")
    parser.add_argument("--timeout", type=float, default=TIMEOUT_S, help="seconds to wait for a right answer")
    parser.add_argument("--inside", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        assert os.getppid() == 1, "this is not the isolated host"
        part, name, directory = options.inside
        if part == "guide":
            check_guide(name, Path(directory))
            return 0
        return 0 if run_scenario(name, Path(directory), options) else 1
    if unknown := set(options.engines) - set(ENGINES):
        parser.error(f"unknown: {', '.join(sorted(unknown))}")
    parts = ["guide"] if options.only_guide else ["scenario"]
    if not (options.only_guide or options.only_rollout or options.record or options.source):
        parts.append("guide")
    statuses = set()
    for name in options.engines:
        try:
            programs_of(name)
        except LeftOutError as missing:
            print(missing)
            statuses.add(LEFT_OUT)
            continue
        for part in parts:
            with tempfile.TemporaryDirectory() as directory:
                command = [sys.executable, "-m", __package__, *sys.argv[1:], "--inside", part, name, directory]
                statuses.add(int(subprocess.run([*ISOLATED, *command], check=False).returncode != 0))
    return 1 if 1 in statuses else max(statuses)


if __name__ == "__main__":
    sys.exit(main())
