# `make help` lists the targets. PYTHON=/path/to/python picks the interpreter, ARGS="..." goes to pytest, the demo or the bench.
.DEFAULT_GOAL := help
.PHONY: help demo example alarms telemetry test test-integration check services services-down bench long browser picture lock venv clean
VENV := .venv
PY := $(VENV)/bin/python

help:  ## this list
	@sed -n 's/^\([a-z-]*\):.*## /\1|/p' $(MAKEFILE_LIST) | awk -F'|' '{ printf "make %-17s %s\n", $$1, $$2 }'

demo: $(VENV)/.run  ## three ways to tell of 1,000 orders, processes killed while they work; needs no server
	@$(VENV)/bin/pillarbox demo $(ARGS)

test: $(VENV)/.dev  ## the tests that need no server and no root; under 3 minutes on two cores
	@env -u PYTHONDONTWRITEBYTECODE $(PY) -m pytest -n 3 --dist worksteal -m "not integration and not long" $(ARGS)

test-integration: $(VENV)/.dev  ## the other tests; downloads and starts the real databases and brokers, then stops them
	@env -u PYTHONDONTWRITEBYTECODE $(PY) -m services run --no-fsync -- $(PY) -m tests $(ARGS)

example: $(VENV)/.dev  ## orders and stock: two services under load and kill -9, and the balance
	@$(PY) -m services run mysql postgres rabbitmq -- $(PY) -m examples.orders $(ARGS)

alarms: $(VENV)/.dev  ## devices, alarms and three consumers, live in a browser; ARGS=--kill kills them at random
	@$(PY) -m services run mysql kafka mosquitto -- $(PY) -m examples.alarms $(ARGS)

telemetry: $(VENV)/.dev  ## readings past the outbox and through it; rewrites the figures of docs/telemetry.md
	@$(PY) -m services run mysql kafka mosquitto -- $(PY) -m examples.alarms.experiment.telemetry $(ARGS)

check: $(VENV)/.dev  ## lint, format, types and layers, in seconds; needs no server
	@$(VENV)/bin/ruff check .
	@$(VENV)/bin/ruff format --check .
	@$(VENV)/bin/mypy
	@$(VENV)/bin/lint-imports

services: $(VENV)/.dev  ## start the real databases and brokers, and leave them up
	@$(PY) -m services up

services-down: $(VENV)/.dev  ## stop them; their data stays
	@$(PY) -m services down

bench: $(VENV)/.dev  ## the product against a raw loop, on the same servers in the same run
	@$(PY) -m services run -- $(PY) -m bench $(ARGS)

long: $(VENV)/.dev  ## the tests that take minutes; long measurements: make bench ARGS="record --long steady"
	@$(PY) -m services run -- $(PY) -m pytest --durations=10 --reduce-matrix -m long $(ARGS)

browser: $(VENV)/.browser  ## the page in Chromium: each screen by axe, and the ten incidents cured on it
	@$(PY) -m services run -- $(PY) -m pytest -m long tests/integration/dashboard $(ARGS)

picture: $(VENV)/.browser  ## the README's picture of the page, from five minutes of the demo
	@$(PY) -m tests.integration.dashboard.picture

venv: $(VENV)/.dev  ## .venv with every package of requirements/dev.txt

lock: $(VENV)/.dev  ## choose new versions: requirements/*.in to requirements/*.txt
	@requirements/lock $(PY)

clean:  ## stop the servers; delete their data, .venv and caches (downloads stay in their cache)
	@if [ -x $(PY) ]; then $(PY) -m services wipe; fi
	@rm -rf $(VENV) build dist .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

# Two stamps: the demo needs the packages of run.txt alone, and `make test` adds those of dev.txt to the same folder.
# A stamp that is older than its lock means packages of another version: then the folder is made anew.
$(VENV)/.run: requirements/run.txt pyproject.toml lab/pyproject.toml requirements/venv
	@PYTHON="$(PYTHON)" requirements/venv $(VENV) run

$(VENV)/.dev: requirements/dev.txt pyproject.toml lab/pyproject.toml requirements/venv
	@PYTHON="$(PYTHON)" requirements/venv $(VENV) dev

$(VENV)/.browser: requirements/browser.txt $(VENV)/.dev
	@$(PY) -m pip install --quiet --require-hashes -r $< && touch $@
