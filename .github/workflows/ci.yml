name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          # As root on Debian, .ci/run installs etcd and Prometheus by itself.
          - python: "3.14"
            command: .ci/run
          # vLLM does not install on the latest Python, but Segue does.
          - python: "3.15"
            command: |
              apt-get update -qq
              apt-get install -y -qq --no-install-recommends etcd-server etcd-client prometheus curl jq numactl
              make test PYTHON=python3.15
    container:
      image: python:${{ matrix.python }}-bookworm
      # The tests kill process trees, whose orphans need an init process. vLLM needs more than the default shared memory.
      options: --init --shm-size=2g
    steps:
      - uses: actions/checkout@v5
        with:
          # `make lint` compares the protos with those of the latest release tag.
          fetch-depth: 0
          persist-credentials: false
      - name: Let git read a checkout that belongs to the runner's user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/cache@v5
        with:
          # vLLM's environments link to an older Python, which is among the programs.
          path: |
            .venv
            .venvs
            ~/.cache/segue/programs
          # Give no restore-keys: the next step relies on an exact match.
          key: >-
            environments-${{ matrix.python }}-${{ hashFiles('pyproject.toml', 'requirements.lock',
            'tests/environments/*', 'Makefile', 'cli/create_venv.py', '.github/workflows/ci.yml') }}
      - name: Make the lock files older than the restored environments, so that make keeps those
        run: touch --date=2000-01-01 pyproject.toml requirements.lock tests/environments/*
      - run: ${{ matrix.command }}
        env:
          DEBIAN_FRONTEND: noninteractive
