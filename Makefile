# `make help` lists the targets. They need Python 3.11 to 3.14 and make, but not root.
PYTHON ?= python3
ARGS ?=
ENGINE =
VENV := .venv
BIN := $(VENV)/bin
SERVICES := router worker catalog ingress
# PYTHON is either a path, which may contain spaces, or a command.
CREATE_VENV := $(if $(shell test -f "$(PYTHON)" && echo file),"$(PYTHON)",$(PYTHON)) cli/create_venv.py
# pip does not sync, so after a power loss a stamp could otherwise stand for empty files.
MARK_INSTALLED = sync -f $(@D) && touch $@
export PIP_DISABLE_PIP_VERSION_CHECK := 1
# A virtual environment refuses pip's setting `user`.
export PIP_USER := 0
# tests/conftest.py chooses the number of processes from the cores and the memory. ARGS="-n 2" overrides it.
PYTEST := $(BIN)/python -m pytest --numprocesses auto --dist loadfile
# The ingress's tests read chat templates and reference renderers from trl and renderers, which import the rest.
# Their remaining dependencies are large and unused.
REFERENCES := --no-deps trl==1.20.0 renderers==0.1.12 prime-pydantic-config==0.4.3 httpx==0.28.1

include services/worker/vllm.mk benchmarks/benchmarks.mk k8s/k8s.mk

.DEFAULT_GOAL := help
.PHONY: help setup up demo test test-slow test-long test-full test-newest test-seaweedfs test-clients test-agents $(addprefix test-,$(SERVICES)) lint format protos docs site serve-site recording lock clean

help:  ## List the targets.
	@grep -hE '^[a-z0-9%-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:[^#]*## /\t/' | awk -F'\t' '{printf "  %-12s %s\n", $$1, $$2}'
	@echo "  test-NAME    Test one service with only its own dependencies ($(SERVICES)),"
	@echo "               or one folder of tests, such as test-pool, test-cache or test-e2e."
	@echo "The benchmarks are: $(sort $(BENCHMARKS))" | fold -s -w 110

# A first installation that did not finish starts over, because pip takes a half-written package for a complete one.
$(VENV)/.runtime: pyproject.toml requirements.lock
	@echo "setting up $(VENV) (once; a few minutes)"
	@$(CREATE_VENV) $(if $(wildcard $@),,--clear) --torch requirements.lock $(VENV)
	@$(BIN)/python -m pip install --constraint requirements.lock --editable '.[embedded]'
	@$(MARK_INSTALLED)

$(VENV)/.installed: $(VENV)/.runtime
	@echo "adding the linters and test tools to $(VENV)"
	@$(BIN)/python -m pip install --constraint requirements.lock --editable '.[dev]'
	@$(BIN)/python -m pip install $(REFERENCES)
	@$(MARK_INSTALLED)

setup: $(VENV)/.installed  ## Install everything into .venv, including the linters and test tools.

up: $(ENGINE_SETUP) $(VENV)/.runtime  ## Run a local cluster with a real model (ENGINE=vllm or remote, ARGS="--workers 3 --port 8080").
	@$(BIN)/segue up $(ENGINE_ARGS) $(ARGS)

demo: $(ENGINE_SETUP) $(VENV)/.runtime  ## Show a conversation surviving killed workers, and an answer surviving a killed cluster.
	@$(BIN)/segue demo $(ENGINE_ARGS) $(ARGS)

# The tests start hundreds of Python processes. Without cached bytecode, each would compile the sources again.
unexport PYTHONDONTWRITEBYTECODE

test: setup  ## Run the fast tests, on real etcd and MinIO.
	@$(PYTEST) -m "not slow and not vllm" $(ARGS)

test-slow: setup  ## Run only the slow tests.
	@$(PYTEST) -m "slow and not vllm" $(ARGS)

test-long: setup  ## Run only those of them that CI leaves out.
	@$(PYTEST) -m "long" $(ARGS)

test-full: setup  ## Run all of these (ARGS=--soak for their full sizes).
	@$(PYTEST) -m "not vllm" $(ARGS)

STORAGE_TESTS := tests/libs/s3/test_clients.py tests/services/worker/kv_transfer/tiers/test_object_store.py \
	tests/services/worker/kv_transfer/tiers/test_conformance.py tests/services/catalog tests/services/worker/kv_transfer

# SeaweedFS is installed first, so that its download does not count against a test's timeout.
test-seaweedfs: setup  ## Run the storage tests on SeaweedFS instead of MinIO.
	@$(BIN)/python -m tests.support.seaweedfs
	@$(PYTEST) --seaweedfs -m "not vllm" $(ARGS) $(STORAGE_TESTS)

# The upgrades go into an environment of their own, so that .venv keeps the locked versions.
test-newest:  ## Run CI's tests on the newest dependencies, apart from torch, aetcd and the protos' generator.
	@$(MAKE) --no-print-directory setup VENV=.venv-newest
	@.venv-newest/bin/python -m pip install --upgrade --upgrade-strategy eager --editable '.[dev]'
	@.venv-newest/bin/python -m pip install --upgrade --no-warn-conflicts minio uvicorn
	@$(subst $(VENV)/,.venv-newest/,$(PYTEST)) -m "not long and not vllm" $(ARGS)

.PHONY: test-release
test-release: setup  ## Run every suite that has not passed yet, or the named ones (ARGS="lint chaos-*"), and write a table.
	@set -f; exec $(BIN)/python -m tests.release --context='$(CONTEXT)' --values='$(VALUES)' $(ARGS)

.venv-clients/.installed: tests/clients/requirements.txt
.venv-aider/.installed: tests/agents/requirements.txt
.venv-clients/.installed .venv-aider/.installed:
	@echo "setting up $(@D) (once; a few minutes)"
	@$(CREATE_VENV) --clear $(if $(filter .venv-clients,$(@D)),--torch $<) $(@D)
	@$(@D)/bin/python -m pip install --requirement $<
	@$(MARK_INSTALLED)

test-clients: $(VENV)/.runtime .venv-clients/.installed  ## Run third-party SDKs and benchmark tools against a live cluster.
	@.venv-clients/bin/python -m pytest tests/clients --segue=$(BIN)/segue $(ARGS)

.venv-agents/.installed: tests/agents/package.json | setup
	@echo "installing the coding agents from npm into $(@D) (once; about 1 GB)"
	@$(BIN)/python -m tests.agents.install
	@$(MARK_INSTALLED)

test-agents: setup .venv-aider/.installed .venv-agents/.installed  ## Run Codex, Claude Code, opencode, aider, the AI SDK and the tutorial against a live cluster.
	@$(BIN)/python -m pytest tests/agents $(ARGS)

$(addprefix .venv-,$(SERVICES)): .venv-%: pyproject.toml requirements.lock
	@$(CREATE_VENV) $(if $(filter worker,$*),--torch requirements.lock) $@
	@$@/bin/python -m pip install --constraint requirements.lock --editable '.[$*,test$(MORE_EXTRAS)]'
	@$(if $(filter ingress,$*),$@/bin/python -m pip install $(REFERENCES))
	@$(MARK_INSTALLED)

# The tests of the worker's KV transfer and of the ingress's background responses use a real catalog.
.venv-worker .venv-ingress: MORE_EXTRAS := ,catalog

$(addprefix test-,$(SERVICES)): test-%: .venv-%
	@.venv-$*/bin/python -m pytest -m "not vllm" $(ARGS) tests/services/$*

test-%: setup
	@$(BIN)/python -m pytest -m "not vllm" $(ARGS) $(or $(wildcard tests/$* tests/libs/$* tests/cli/$*),$(error There is no test folder named "$*"))

.PHONY: sim chaos soak
sim: setup  ## Run the fault simulator (ARGS="run router-loss" or ARGS="fuzz --seeds 2000").
	@$(BIN)/python -m tests.simulator $(or $(ARGS),--help)

chaos: setup $(if $(filter vllm,$(ENGINE)),$(VLLM_CPU))  ## Inject faults into a loaded cluster for 15 minutes (ENGINE=vllm, ARGS="--seed 2 --rounds 1").
	@$(BIN)/python -m tests.chaos $(if $(ENGINE),--engine $(ENGINE)) $(ARGS)

soak: setup  ## Run one cluster under faults for 90 minutes, and look for growth (ARGS="--minutes 20").
	@$(BIN)/python -m tests.chaos.soak $(ARGS)

lint: setup  ## Check style, types, imports and protos.
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy
	@$(BIN)/lint-imports --no-cache
	@$(BIN)/buf lint
	@$(BIN)/buf format --diff --exit-code
	@tag=$$(git tag --list 'v*' --no-contains HEAD --sort=-v:refname | head -n 1); \
		if [ -n "$$tag" ]; then $(BIN)/buf breaking --against ".git#tag=$$tag"; else echo "buf breaking: no release to compare with"; fi
	@$(BIN)/python protos/generate.py --check

format: setup  ## Format the Python code and the protos.
	@$(BIN)/ruff check --fix --quiet .
	@$(BIN)/ruff format .
	@$(BIN)/buf format --write

protos: setup  ## Regenerate libs/segue/contracts from the protos.
	@$(BIN)/python protos/generate.py

docs: setup  ## Regenerate docs/settings.md from the settings classes.
	@$(BIN)/python -m docs.generate_settings

.venv-site/.installed: requirements.lock
	@$(CREATE_VENV) $(@D)
	@$(@D)/bin/python -m pip install --quiet --constraint requirements.lock zensical
	@$(MARK_INSTALLED)

site: .venv-site/.installed  ## Build the documentation site into build/site/html. A broken link or anchor fails it.
	@.venv-site/bin/python -m docs.stage_site
	@.venv-site/bin/zensical build --strict --config-file build/site/zensical.toml

serve-site: site  ## Build the site, and serve it at http://127.0.0.1:8100.
	@.venv-site/bin/python -m http.server --bind 127.0.0.1 --directory build/site/html 8100

.venv-recording/bin/termtosvg:
	@$(CREATE_VENV) --clear .venv-recording
	@.venv-recording/bin/python -m pip install termtosvg-ng==1.4.1

recording: $(VENV)/.runtime .venv-recording/bin/termtosvg  ## Record the README's animation of a killed worker again.
	@$(BIN)/python -m docs.record .venv-recording/bin/termtosvg

# pip resolves only for the machine that it runs on, and would leave out the CUDA packages beside a CPU build of torch.
# uv resolves for every platform and adds markers. pip still does all installing.
lock:  ## Update requirements.lock after a change of dependencies (ARGS=--upgrade for newer versions).
	@$(CREATE_VENV) --clear .venv-lock
	@.venv-lock/bin/python -m pip install uv
	@.venv-lock/bin/uv pip compile pyproject.toml --extra dev --extra site --universal --python-version 3.11 --quiet --no-annotate \
		--custom-compile-command 'make lock' --output-file requirements.lock $(ARGS)
	@rm -rf .venv-lock

clean:  ## Delete the environments, caches, reports and the local cluster's state.
	@rm -rf .venv .venv-* build dist *.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache reports .segue
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +
