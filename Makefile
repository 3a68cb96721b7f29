# What a developer types. `demo` and `test` are in the README as one plain shell line each, for where there is no make.
.PHONY: demo install test test-all dev check coverage clients format bench sim screenshots

demo:
	python3 -m venv .venv && .venv/bin/pip install . && .venv/bin/coordctl demo

test: install
	.venv/bin/pytest -q -n 4 --dist loadgroup $(ARGS)

# `pytest` alone takes the quick ones (tests/support/runner/selection.py).
test-all: install
	.venv/bin/pytest -q -n 4 --dist loadgroup tests $(ARGS)

install:
	python3 -m venv .venv && .venv/bin/pip install '.[dev]'

# An installation that follows the source while you edit it. `demo` and `test` put the built package in its place.
dev:
	python3 -m venv .venv && .venv/bin/pip install -e '.[dev]'

# These run in whatever .venv there is, and look at the source, not at what is installed.
check: | .venv/bin/lint-imports
	.venv/bin/ruff format --check
	.venv/bin/ruff check
	.venv/bin/mypy
	PYTHONPATH=coordd:agent:cli .venv/bin/lint-imports --no-cache --no-logo

# Every branch of raft/ and state/, by their own tests alone: what fails here needs a test that would notice its absence.
# Randomized cluster tests reach a branch without showing its purpose, so they do not count.
coverage: | .venv/bin/lint-imports
	.venv/bin/coverage erase
	.venv/bin/coverage run -m pytest -q tests/unit/raft tests/correctness/scenarios tests/unit/state \
		--ignore tests/unit/raft/test_lab.py --ignore tests/unit/raft/test_fuzzy.py $(ARGS)
	.venv/bin/coverage combine -q
	.venv/bin/coverage report

# Third-party programs for Consul and etcd; one of them: make clients ARGS=patroni
clients: | .venv/bin/lint-imports
	.venv/bin/python -m tests.compat.clients $(ARGS)

format: | .venv/bin/lint-imports
	.venv/bin/ruff check --select I --fix
	.venv/bin/ruff format

# Options go into ARGS: make sim ARGS=--help
bench: | .venv/bin/lint-imports
	.venv/bin/python -m tests.bench.writes $(ARGS)

sim: | .venv/bin/lint-imports
	.venv/bin/python -m tests.correctness.sim $(ARGS)

screenshots: | .venv/bin/lint-imports
	.venv/bin/python -m tests.e2e.ui.screenshots

.venv/bin/lint-imports:
	$(MAKE) dev
