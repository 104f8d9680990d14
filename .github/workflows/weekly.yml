# Runs every step of the six suites but test-gpu and test-nodes, which need a GPU and cgroup v1. It commits no record.
# It also runs each service's tests with only its own dependencies, and tries the newest vLLM and dependencies. A failure
# on those means that Segue needs work before it can support them, and blocks no release.
name: Weekly

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  test-k8s:
    uses: ./.github/workflows/kubernetes.yml

  # buildah cannot mount its layers inside a job's container.
  test-images:
    runs-on: ubuntu-24.04
    timeout-minutes: 270
    steps:
      - name: Make room for the images
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup
      - uses: actions/checkout@v5
        with:
          # The rolling upgrade's test takes the previous release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: sudo apt-get update -qq && sudo apt-get install -y -qq buildah debootstrap debian-archive-keyring
      - run: make setup
      - run: sudo make test-release ARGS=test-images
      - name: Show the step's log
        if: ${{ !cancelled() }}
        run: find . -path './reports/release/*.log' -exec cat {} +

  test:
    runs-on: ubuntu-24.04
    # `make test-release` stops a step after four hours.
    timeout-minutes: 270
    strategy:
      fail-fast: false
      matrix:
        make:
          - test-release ARGS=test-vllm
          - test-release ARGS=test-paper-gpu
          - test-release ARGS=test-clients
          - test-release ARGS=test-agents
          - test-release ARGS=test-seaweedfs
          - test-release ARGS=test-sglang
          - test-release ARGS=test-long
          - test-release ARGS=demo
          - test-release ARGS=chaos-native
          - test-release ARGS=chaos-vllm
          - test-release ARGS=chaos-remote
          - test-release ARGS=soak-native
          - test-newest
          - test-vllm-newest
          - test-router
          - test-worker
          - test-catalog
          - test-ingress
    container:
      image: python:3.14-bookworm
      # The tests kill process trees, whose orphans need an init process. vLLM needs more than the default shared memory.
      options: --init --shm-size=2g
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Let git read a checkout that belongs to the runner's user
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install etcd, Prometheus, numactl and Chromium
        run: apt-get update -qq && apt-get install -y -qq --no-install-recommends etcd-server etcd-client prometheus curl jq numactl chromium
        env:
          DEBIAN_FRONTEND: noninteractive
      - run: make ${{ matrix.make }}
      - name: Show the step's log
        if: ${{ !cancelled() }}
        run: find . -path './reports/release/*.log' -exec cat {} +
