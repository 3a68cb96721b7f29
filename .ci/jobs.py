"""The table of CI's jobs. The first three stages are the gate. tests/lint/test_jobs.py checks that no test is missing."""

from collections.abc import Iterable
from typing import NamedTuple

STATIC, DETERMINISTIC, PROCESSES, EXTENDED = "static", "deterministic", "processes", "extended"


class Job(NamedTuple):
    name: str
    stage: str
    purpose: str
    commands: tuple[str, ...]
    """Shell commands, with .venv/bin first in the PATH."""
    cores: int = 2
    """With 1, it may run beside a neighbour in the table that also has 1."""
    packages: str = ""
    """The Debian packages that it needs besides `PACKAGES`."""
    may_be_left_out: bool = False
    """Whether it needs a third-party program that its registry may drop."""


PACKAGES = """chromium chromium-driver curl dnsmasq-base dnsperf dnsutils e2fsprogs gcc haproxy iproute2 libc6-dev
    mmdebstrap musl-tools nginx openssl postgresql prometheus python3-venv systemd systemd-container unbound"""
"""The programs that tests need beyond Python (tests/support/runner/needs.py)."""
ENGINES = (
    "aardvark-dns conntrack containerd containernetworking-plugins iptables jq netavark podman podman-compose runc"
)

PYTEST = "pytest -q --dist loadgroup"
WITH_PROCESSES = "-m 'processes and not extended'"
HEAVY = [f"tests/e2e/{name}" for name in ("datacenters", "disks", "groups", "monitoring", "systemd")]
"""About half of the time of the tests with real processes."""
SIM = "python -m tests.correctness.sim"
CLIENTS = "python -m tests.compat.clients"
DIFFERENTIAL = "python -m tests.compat.differential"
GUARANTEES = "python -m tests.correctness.etcd_guarantees"
BENCH = "python -m tests.bench"
NEW_SEED = 'seed=$((SRANDOM % 1000000 + 1000)); echo "seed $seed";'
"""The gate's seeds are below 1000."""


def extended(name: str, purpose: str, *commands: str, packages: str = "") -> Job:
    return Job(name, EXTENDED, purpose, commands, packages=packages)


def third_party(name: str, purpose: str, *commands: str, packages: str = "") -> Job:
    return Job(name, EXTENDED, purpose, commands, packages=packages, may_be_left_out=True)


JOBS = (
    Job("check", STATIC, "format, lint, types and import layers", ("make check",), cores=1),
    Job("lint", STATIC, "the layout of code and docs, and generated files", ("pytest -q -m lint tests/lint",), cores=1),
    # It needs one core while it installs, which takes as long as the simulators.
    Job("readme", DETERMINISTIC, "the README's commands, on a Debian with only Python", (".ci/newcomer",), cores=1),
    Job(
        "simulators",
        DETERMINISTIC,
        "a few fixed seeds of each simulator",
        (
            f"{SIM} --seeds 1..4 --seconds 30 --jobs 1 --quiet --no-floors",
            f"{SIM} --budgets --seeds 1..4 --seconds 10 --jobs 1 --quiet --no-floors",
            f"{SIM}.stream --seeds 1..3 --seconds 15",
            f"{SIM}.agents --seeds 7..14 --jobs 1",
            f"{SIM}.agents --seeds 333",  # a new bootstrap reaches an agent between two waits of a blocking query
            f"{SIM}.agents.operator --seeds 1..5 --jobs 1",
        ),
        cores=1,
    ),
    Job(
        "coverage",
        DETERMINISTIC,
        "every branch of raft/ and state/",
        ("COORDD_EXAMPLES=100 make coverage ARGS='-n 2'",),
    ),
    Job(
        "slow",
        DETERMINISTIC,
        "the other tests without real processes, with the model checks",
        (f"{PYTEST} -n 2 -m '(slow or needs) and not (processes or coverage or lint)'",),
    ),
    Job("real-processes", PROCESSES, "the tests with real processes", (f"{PYTEST} -n 3 {WITH_PROCESSES}",)),
    extended("newest", "the README's tests on the newest Python and dependencies", ".ci/newest"),
    extended(
        "mutations",
        "a test fails for each change of a core rule",
        "python -m tests.correctness.mutation --jobs 2 --quiet",
    ),
    extended("planted-bugs", "the simulators find each planted bug", f"{SIM}.planted --check --jobs 2"),
    extended(
        "more-seeds",
        "many fixed seeds of each simulator",
        f"{SIM} --seeds 1..50 --seconds 30 --jobs 2 --quiet",
        f"{SIM}.stream --seeds 1..20 --seconds 15",
        f"{SIM}.agents --seeds 1..100 --jobs 2",
        f"{SIM}.agents.versions --seeds 1..40 --jobs 2",
    ),
    extended(
        "operator",
        "a simulated operator follows the manual and all advice",
        f"{SIM}.agents.operator --seeds 1..200 --jobs 2",
    ),
    extended(
        "new-seeds",
        "randomized tests and simulators with a new seed",
        f"{NEW_SEED} COORDD_SEED=$seed COORDD_EXAMPLES=300 COORDD_LAB_SEEDS=50 {PYTEST} -n 2 --hypothesis-seed=$seed"
        " --timeout 900 -m 'not (processes or lint or extended)'",
        f"{NEW_SEED} {SIM} --seeds $seed..$((seed + 19)) --seconds 30 --jobs 2 --quiet --no-floors",
        f"{NEW_SEED} {SIM}.agents --seeds $seed..$((seed + 19)) --jobs 2",
    ),
    *(
        extended(
            f"loaded-{part}",
            "the tests with real processes, with a new seed and under CPU load",
            f"yes >/dev/null & yes >/dev/null & {NEW_SEED} COORDD_SEED=$seed {PYTEST} -n 3 {WITH_PROCESSES} {paths}",
        )
        for part, paths in ((1, " ".join(HEAVY)), (2, " ".join(f"--ignore {path}" for path in HEAVY)))
    ),
    *(
        extended(f"matrix-{part}", "each feature survives each event", f"python -m tests.e2e.matrix --part {part}/2")
        for part in (1, 2)
    ),
    extended("drills", "the manual's procedures, from each initial state", "python -m tests.e2e.matrix --initial all"),
    extended(
        "limits", "a client at a documented limit costs others nothing", "pytest -q -m extended tests/e2e/neighbours"
    ),
    extended(
        "large-state",
        "with 2 GB of values, a new server, a backup and a large deletion cost no write and no lock",
        "pytest -q -s -m extended tests/e2e/large",
    ),
    extended(
        "fuzz",
        "no input makes a parser crash, hang or exhaust its memory",
        # Not a dependency of the project, because it lacks wheels for some versions of Python and some CPUs.
        "pip install --quiet --upgrade --only-binary :all: --target build/atheris atheris==3.0.0",
        "PYTHONPATH=build/atheris python -m tests.fuzz --seconds 50 --jobs 2",
    ),
    extended("bad-links", "leaders on bad and on saturated links", "pytest -q -n 2 -m extended tests/unit/raft"),
    extended(
        "release",
        "the files of a release, and the Debian package on clean hosts",
        # In a clone, because it refuses uncommitted changes, such as the seeds that `planted-bugs` records.
        "rm -rf build/release; git clone -q . build/release; make -C build/release release;"
        " cd build/release/dist/*/; sha256sum --check SHA256SUMS",
        "pytest -q -m extended --ignore tests/e2e/large --ignore tests/e2e/neighbours --ignore tests/unit/raft",
        packages="lintian man-db",
    ),
    extended("upgrade", "a rolling upgrade from the last release, under load", "python -m tests.e2e.upgrades.rolling"),
    extended("transfers", "transactions across Raft groups, under faults", "python -m tests.e2e.groups.bank"),
    third_party(
        "etcd-guarantees",
        "etcd's guarantees under faults, with a planted bug and on etcd itself",
        f"{GUARANTEES} --seconds 30 --seed 1",
        f"{GUARANTEES} --seconds 20 --skip-read-index",
        f"{GUARANTEES} --target etcd --seed 1",
    ),
    third_party(
        "differential",
        "the same random requests to coordd, etcd and Consul",
        f"{DIFFERENTIAL}.etcd --seeds 1..10",
        f"{DIFFERENTIAL}.etcd_users --seeds 1..3",
        *(f"{DIFFERENTIAL} {area} --seeds 1..2" for area in ("acl", "catalog", "kv", "query", "session", "txn")),
        f"{DIFFERENTIAL}.datacenters --seeds 1..3",
        f"{DIFFERENTIAL}.logins --seeds 1..5",
    ),
    third_party("clients", "third-party clients of Consul and etcd", CLIENTS, packages="jq"),
    third_party("patroni", "Patroni's own acceptance tests", f"{CLIENTS} patroni"),
    third_party(
        "engines",
        "DNS follows the containers of real Docker and Podman",
        "python -m tests.compat.engines",
        packages=f"{ENGINES} busybox-static docker.io slirp4netns",
    ),
    third_party(
        "compose", "the image under Compose", f".ci/with-podman --netavark {CLIENTS} containers", packages=ENGINES
    ),
    third_party(
        "kubernetes", "Kubernetes on coordd", f".ci/with-podman {CLIENTS} kubernetes-cluster", packages=ENGINES
    ),
    third_party("helm", "the Helm chart on a real Kubernetes", f".ci/with-podman {CLIENTS} helm", packages=ENGINES),
    third_party("kubernetes-day", "a day of Kubernetes' controllers", f"{CLIENTS} kubernetes-day", packages=ENGINES),
    third_party("kubernetes-large", "Kubernetes with much data", f"{CLIENTS} kubernetes-large", packages=ENGINES),
    third_party(
        "partial-failures",
        "a bad server or link costs no lock and no healthy instance, on real networks",
        f"{BENCH}.faults --products coordd --jobs 3",
        f"{BENCH}.faults --products etcd consul --faults killed download-20 --seconds 15",
        packages="nftables",
    ),
    extended(
        "benchmarks",
        "short runs without thresholds, to check that the benchmarks work",
        f"{BENCH}.dns --seconds 2 --rounds 1 --no-thresholds",
        f"{BENCH}.checks --checks 50 --interval 2 --seconds 4",
        f"{BENCH}.containers --containers 50 --seconds 2",
        f"{BENCH}.failover --kills 3 --stops 3",
        f"{BENCH}.large_state --keys 2000 join backup restore",
        f"{BENCH}.leases --scale 0.02 --seconds 4 --stores coordd",
        f"{BENCH}.ranges --keys 5000 --no-thresholds",
        f"{BENCH}.versions --keys 1000 --deleted 600 --seconds 0.5 --rounds 1",
        f"{BENCH}.workloads --scale 0.02 --seconds 2 --stores coordd",
        f"{BENCH}.compare --against HEAD --pairs 1 --clients 64 --seconds 2",
        f"{BENCH}.scale --short",
        f"{BENCH}.speed --rounds 1 --seconds 0.3",
        packages="wrk",
    ),
)


def setup(jobs: Iterable[Job]) -> Job:
    """Return the job that installs what these jobs need."""
    packages = sorted({*PACKAGES.split(), *(package for job in jobs for package in job.packages.split())})
    return Job("setup", "", "", (f".ci/setup {' '.join(packages)}",))
