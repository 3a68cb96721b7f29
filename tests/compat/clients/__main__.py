"""Run third-party clients unchanged against coordd: `make clients`, or `python -m tests.compat.clients [NAME …]`.

This also tests coordd in containers. Several suites
run in parallel processes, since they wait most of the time.
"""

import argparse
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from tests.compat.clients import (
    consul_cli,
    containers,
    etcd,
    helm,
    kubeadm,
    kubernetes,
    kubernetes_cluster,
    kubernetes_day,
    kubernetes_large,
    move,
    nomad,
    npm,
    opentofu,
    patroni,
    prometheus,
    proxies,
    py_consul,
    rabbitmq,
    seaweedfs,
    tooz,
    vault,
)
from tests.support.packages import LEFT_OUT, LeftOutError

CLIENTS: dict[str, Callable[[], bool]] = {
    "py-consul": py_consul.run,
    "tooz": tooz.run,
    "consul": consul_cli.run,
    "move": move.run,
    "etcdctl": etcd.run_etcdctl,
    "etcd3": etcd.run_etcd3,
    "etcd3gw": etcd.run_etcd3gw,
    "kubernetes": kubernetes.run,
    "kubernetes-cluster": kubernetes_cluster.run,
    "kubernetes-day": kubernetes_day.run,
    "kubernetes-large": kubernetes_large.run,
    "helm": helm.run,
    "kubeadm": kubeadm.run,
    "npm": npm.run,
    "prometheus": prometheus.run,
    "prometheus-catalog": prometheus.run_catalog,
    "traefik": proxies.run_traefik,
    "caddy": proxies.run_caddy,
    "patroni": patroni.run,
    "vault-consul": partial(vault.run, "consul"),
    "vault-etcd": partial(vault.run, "etcd"),
    "nomad": nomad.run,
    "opentofu": opentofu.run,
    "rabbitmq-consul": partial(rabbitmq.run, "consul"),
    "rabbitmq-etcd": partial(rabbitmq.run, "etcd"),
    "seaweedfs": seaweedfs.run,
    "containers": containers.run,
}
LONG = {"patroni", "containers", "helm", "kubernetes-cluster", "kubernetes-day", "kubernetes-large"}
"""These run only if they are named."""
CONCURRENCY = 3
WORKS, FAILED = range(2)
"""Exit codes. A client that is no longer available is untested, so the run then exits with `LEFT_OUT`."""


def main(names: list[str]) -> int:
    wanted = names or [name for name in CLIENTS if name not in LONG]
    if len(wanted) == 1:
        try:
            return WORKS if CLIENTS[wanted[0]]() else FAILED
        except LeftOutError as gone:
            print(gone)
            return LEFT_OUT
    with ThreadPoolExecutor(CONCURRENCY) as pool:
        return overall(set(pool.map(_run_in_subprocess, wanted)))


def overall(statuses: set[int]) -> int:
    if statuses <= {WORKS}:
        return WORKS
    return LEFT_OUT if statuses <= {WORKS, LEFT_OUT} else FAILED


def _run_in_subprocess(name: str) -> int:
    """Run one client, print its output afterwards, and return its exit code."""
    began = time.monotonic()
    done = subprocess.run(
        [sys.executable, "-m", "tests.compat.clients", name],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    outcome = {WORKS: "works", LEFT_OUT: "left out"}.get(done.returncode, "FAILED")
    print(f"{done.stdout}== {name}: {outcome}, {time.monotonic() - began:.0f} s", flush=True)
    return done.returncode


def _named() -> list[str]:
    parser = argparse.ArgumentParser(prog="python -m tests.compat.clients", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=", ".join(CLIENTS))
    names: list[str] = parser.parse_args().names
    if unknown := set(names) - CLIENTS.keys():
        parser.error(f"unknown: {', '.join(sorted(unknown))}")
    return names


if __name__ == "__main__":
    sys.exit(main(_named()))
