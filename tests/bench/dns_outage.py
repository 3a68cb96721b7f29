"""`python -m tests.bench.dns_outage`: an agent's DNS under load while all servers are killed, again and again.

Three servers, one agent, 20 services with 3 instances. dnsperf asks for them all the time. In each round all servers are killed
at once and started again after a while; then one node's check turns critical, and its instances must go from DNS. Fails if a
question got no answer, another than NOERROR, or if the change took longer than `--most` seconds from the moment it was written.
"""

import argparse
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.bench.agents import HOST, address, addresses, agent, register, services_of
from tests.e2e.cluster import ServerCluster, wait_for

SERVICES, INSTANCES, NODES = 20, 3, 6
MAX_S = 20.0


def fill(cluster: ServerCluster, critical: int | None = None) -> None:
    with cluster.client(timeout=60) as client:
        for node in range(NODES):
            names = [f"s{number}" for number in services_of(node, NODES, SERVICES, INSTANCES)]
            register(client, node, names, "critical" if node == critical else "passing")


def one_round(cluster: ServerCluster, port: int, away_s: float, node: int) -> float:
    """Seconds until a change after the servers' return is seen in DNS."""
    for server in cluster.servers:
        server.kill()
    time.sleep(away_s)
    cluster.start()
    cluster.leader()
    fill(cluster, critical=node)
    written_at = time.monotonic()
    gone = address(node)
    names = [f"s{number}.service.coord" for number in services_of(node, NODES, SERVICES, INSTANCES)]
    wait_for(lambda: all(gone not in (addresses(port, name) or {gone}) for name in names), "the change in DNS", 120)
    return time.monotonic() - written_at


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--away", type=float, default=30, help="seconds without servers in each round")
    parser.add_argument("--rate", type=int, default=500, help="questions a second")
    parser.add_argument("--most", type=float, default=MAX_S, help="seconds that a change may take after their return")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="coordd-bench-", dir="/tmp") as name:
        directory = Path(name)
        with ServerCluster(directory) as cluster:
            cluster.bootstrap()
            fill(cluster)
            with agent(cluster, directory / "agent") as (_, port):
                questions = directory / "questions"
                questions.write_text(
                    "".join(f"s{n}.service.coord {t}\n" for n in range(SERVICES) for t in ("A", "SRV"))
                )
                for number in range(SERVICES):
                    wait_for(lambda number=number: addresses(port, f"s{number}.service.coord"), "a first answer")  # type: ignore[misc]
                command = ["dnsperf", "-s", HOST, "-p", str(port), "-d", str(questions), "-Q", str(options.rate)]
                with subprocess.Popen([*command, "-l", "86400"], stdout=subprocess.PIPE, text=True) as load:
                    try:
                        seen = [one_round(cluster, port, options.away, n % NODES) for n in range(options.rounds)]
                    finally:
                        load.send_signal(signal.SIGINT)
                    shown = load.communicate()[0]
    found = re.findall(r"(?:Queries completed|Queries lost|Response codes):.*", shown)
    answered = "Response codes:" in shown and re.search(r"codes:\s+NOERROR \d+ \(100.00%\)", shown) is not None
    lost = re.search(r"Queries lost:\s+(\d+)", shown)
    sys.stdout.write("\n".join(found) + f"\nseen after their return: {', '.join(f'{one:.1f}' for one in seen)} s\n")
    return int(not answered or lost is None or int(lost[1]) > 0 or max(seen) > options.most)


if __name__ == "__main__":
    raise SystemExit(main())
