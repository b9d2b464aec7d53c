# `make help` lists the targets. PYTHON=/path/to/python picks the interpreter, ARGS="..." goes to pytest, the demo or the bench.
.DEFAULT_GOAL := help
.PHONY: help demo example alarms telemetry test test-matrix test-integration coverage dist check reference docs docs-serve services services-down bench long browser screenshots lock venv clean
VENV := .venv
PY := $(VENV)/bin/python
QUICK_TESTS := -n 3 --dist worksteal -m "not integration and not long"

help:  ## List the targets
	@sed -n 's/^\([a-z-]*\):.*## /\1|/p' $(MAKEFILE_LIST) | awk -F'|' '{ printf "make %-17s %s\n", $$1, $$2 }'

demo: $(VENV)/.run  ## Compare three ways to publish events while processes are killed (needs no server)
	@$(VENV)/bin/pillarbox demo $(ARGS)

test: $(VENV)/.test  ## Run the tests that need no server and no root (about 2 minutes on two cores)
	@env -u PYTHONDONTWRITEBYTECODE $(PY) -m pytest $(QUICK_TESTS) $(ARGS)

test-matrix: $(VENV)/.dev  ## Run `make test` on each Python version, and with the lowest dependencies; ARGS="-s lowest" picks one
	@$(VENV)/bin/nox $(ARGS)

coverage: $(VENV)/.dev  ## Run `make test` and report its coverage, in the terminal and in htmlcov/
	@$(PY) -m coverage erase
	@env -u PYTHONDONTWRITEBYTECODE $(PY) -m coverage run -m pytest $(QUICK_TESTS) $(ARGS)
	@$(PY) -m coverage combine --quiet
	@$(PY) -m coverage report
	@$(PY) -m coverage html

dist: $(VENV)/.dev  ## Build both distributions into dist/, check them, and run the quick starts with the wheels
	@$(VENV)/bin/nox --session dist

test-integration: $(VENV)/.dev  ## Download and start real databases and brokers, run the other tests, and stop the servers
	@env -u PYTHONDONTWRITEBYTECODE $(PY) -m services run --no-fsync -- $(PY) -m tests $(ARGS)

example: $(VENV)/.dev  ## Run the orders example: two services on real servers, killed under load
	@$(PY) -m services run mysql postgres rabbitmq -- $(PY) -m examples.orders $(ARGS)

alarms: $(VENV)/.dev  ## Run the alarms example with a live view; ARGS=--kill kills its processes at random
	@$(PY) -m services run mysql kafka mosquitto -- $(PY) -m examples.alarms $(ARGS)

telemetry: $(VENV)/.dev  ## Measure sensor readings with and without the outbox; updates examples/alarms/telemetry.md
	@$(PY) -m services run mysql kafka mosquitto -- $(PY) -m examples.alarms.experiment.telemetry $(ARGS)

check: $(VENV)/.check  ## Check lint, formatting, types and import rules (needs no server)
	@$(VENV)/bin/ruff check .
	@$(VENV)/bin/ruff format --check .
	@$(VENV)/bin/mypy --platform linux
	@$(VENV)/bin/lint-imports
	@# Only the guards listen to an application's statements. The other files rewrite Pillarbox's own table names,
	@# or note which tables a relay reads for a published row.
	@! grep -rnE --include='*.py' '"((before|after)_(cursor_)?|do_(orm_)?)execute|\.execute_wrapper' src \
		| grep -vE '^src/pillarbox/(guards/watch_[a-z]+|db/naming|core/inbox/sql/own_schema|core/rows/mapped|frameworks/django/rows)\.py:' \
		|| { echo "Add a rule to src/pillarbox/guards/rules.py instead of a listener."; exit 1; }

reference: $(VENV)/.docs  ## Rewrite the pages in docs/ that are generated from the code
	@$(PY) -m docs_build.reference

docs: $(VENV)/.docs  ## Build the documentation site in site/; fails on a broken link
	@$(PY) -m docs_build

docs-serve: $(VENV)/.docs  ## Preview the documentation at http://127.0.0.1:8000 while you edit it
	@$(PY) -m docs_build --serve $(ARGS)

services: $(VENV)/.dev  ## Start the databases and brokers, and leave them running
	@$(PY) -m services up

services-down: $(VENV)/.dev  ## Stop the databases and brokers, and keep their data
	@$(PY) -m services down

bench: $(VENV)/.dev  ## Run a benchmark on real servers; ARGS=--help lists the benchmarks
	@$(PY) -m services run -- $(PY) -m bench $(ARGS)

long: $(VENV)/.browser $(VENV)/.docs  ## Run the slow tests in parts, skipping parts that have passed; PARTS="crash relay" picks some
	@env -u PYTHONDONTWRITEBYTECODE $(PY) -m services run --no-fsync -- $(PY) -m tests.long $(PARTS) --pytest $(ARGS)

browser: $(VENV)/.browser $(VENV)/.docs  ## Test the dashboard, its accessibility and the site's search in Chromium
	@$(PY) -m services run -- $(PY) -m pytest -m long tests/integration/ops/dashboard tests/docs/test_search.py $(ARGS)

screenshots: $(VENV)/.browser  ## Take the dashboard screenshots in docs/images (about 5 minutes)
	@$(PY) -m tests.integration.ops.dashboard.screenshots

venv: $(VENV)/.dev  ## Create .venv with the development dependencies

lock: $(VENV)/.dev  ## Write requirements/*.txt from the .in files; ARGS=--upgrade also upgrades the pins
	@requirements/lock $(VENV)/bin/uv $(ARGS)

clean:  ## Stop the servers and delete their data, .venv and the caches (downloads are kept)
	@if [ -x $(PY) ]; then $(PY) -m services wipe; fi
	@rm -rf $(VENV) build dist site .cache .long .nox htmlcov .coverage .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

# Each target installs only the sets of packages that it needs. The stamp of a set is a copy of its lock file.
# If any lock file changes, requirements/venv may create the folder again, so all stamps depend on all of them.
SETS := run test check dev docs browser
$(SETS:%=$(VENV)/.%): $(VENV)/.%: $(SETS:%=requirements/%.txt) pyproject.toml lab/pyproject.toml requirements/venv
	@PYTHON="$(PYTHON)" requirements/venv $(VENV) $*

$(VENV)/.check: $(VENV)/.test
$(VENV)/.docs: $(VENV)/.run
$(VENV)/.browser: $(VENV)/.dev
