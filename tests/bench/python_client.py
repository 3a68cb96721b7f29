"""Measures the client of `connect()` over HTTP and HTTPS, beside py-consul on Consul, and prints a Markdown table.

    python -m tests.bench.python_client

Each store has three servers and an agent. One thread makes one call at a time, with a value of 100 bytes.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.bench.speed.deployments import consul_agent, coordd_servers
from tests.compat.clients.py_consul import VERSION
from tests.support.agents import AgentProcess
from tests.support.certificates import self_sign
from tests.support.packages import environment
from tests.support.ports import own_ports
from tests.support.waiting import TIMEOUT_S

_PROGRAM = """
import json, statistics, sys, time
import psutil

store, scheme, port, certificate, agent_pid, seconds = sys.argv[1:]
if store == "coordd":
    from coordd.client import connect
    client = connect({"COORD_HTTP": f"{scheme}://localhost:{port}", "COORD_HTTP_CA_FILE": certificate})
    put, get = client.kv_put, lambda key: client.kv_get(key).value
else:
    from consul import Consul
    client = Consul("localhost", int(port), scheme=scheme, verify=certificate)
    put, get = client.kv.put, lambda key: client.kv.get(key)[1]["Value"]

agent, value = psutil.Process(int(agent_pid)), b"x" * 100
put("a", value)
assert get("a") == value

def cpu_seconds():
    return time.process_time(), sum(agent.cpu_times()[:2])

for name, call in (("get", lambda: get("a")), ("put", lambda: put("a", value))):
    latencies, before, end = [], cpu_seconds(), time.monotonic() + float(seconds)
    while (began := time.monotonic()) < end or not latencies:
        assert call()
        latencies.append(time.monotonic() - began)
    cpu = [(new - old) / len(latencies) for old, new in zip(before, cpu_seconds())]
    print(json.dumps([name, len(latencies) / sum(latencies), statistics.median(latencies), *cpu]))
"""


class Target(NamedTuple):
    label: str
    python: Path
    http_url: str
    agent_pid: int


@contextmanager
def _coordd(https_port: int, certificate: Path, key: Path) -> Iterator[Target]:
    with coordd_servers() as cluster, AgentProcess(cluster, "a") as agent:
        agent.configure(
            f'[http]\naddress = "{agent.http.removeprefix("http://")}"\n'
            f'[http.tls]\naddress = "127.0.0.1:{https_port}"\ncert_file = "{certificate}"\nkey_file = "{key}"'
        )
        agent.start()
        yield Target("`connect()` on coordd", Path(sys.executable), agent.http, agent.process.pid)


@contextmanager
def _consul(https_port: int, certificate: Path, key: Path) -> Iterator[Target]:
    python = environment("py-consul-bench", f"py-consul=={VERSION}", "psutil")
    with consul_agent(https_port=https_port, cert_file=str(certificate), key_file=str(key)) as agent:
        yield Target(f"py-consul {VERSION} on Consul", python, agent.address, agent.roles()["agent"][0])


STORES = {"coordd": _coordd, "consul": _consul}


def _rows(store: str, directory: Path, seconds: float, source: str) -> Iterator[str]:
    self_sign(certificate := directory / "cert.pem", key := directory / "key.pem", "agent", "localhost")
    (https_port,) = own_ports(1)
    # Other variables could direct a client to a proxy or to another agent.
    variables = {"PATH": os.defpath, "PYTHONPATH": source}
    with STORES[store](https_port, certificate, key) as target:
        for scheme, port in (("http", target.http_url.rpartition(":")[2]), ("https", https_port)):
            arguments = map(str, (store, scheme, port, certificate, target.agent_pid, seconds))
            command = [target.python, "-c", _PROGRAM, *arguments]
            output = subprocess.check_output(command, env=variables, cwd=directory, timeout=2 * (seconds + TIMEOUT_S))
            for call, rate, *times in map(json.loads, output.splitlines()):
                cells = [target.label, scheme.upper(), call, f"{rate:,.0f}", *(f"{1000 * s:.2f} ms" for s in times)]
                yield f"| {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=5.0, help="for each row (default 5)")
    parser.add_argument("--stores", nargs="+", choices=STORES, default=list(STORES))
    parser.add_argument("--source", default="", help="the absolute PYTHONPATH of another version of coordd's client")
    options = parser.parse_args()
    print("| Client | Protocol | Call | Calls/s | Median latency | Client CPU | Agent CPU |\n" + "|---" * 7 + "|")
    for store in options.stores:
        with tempfile.TemporaryDirectory() as directory:
            for row in _rows(store, Path(directory), options.seconds, options.source):
                print(row, flush=True)


if __name__ == "__main__":
    main()
