# Early warnings. A failure on the newest vLLM or dependencies means that Segue needs work before it can support them, and
# blocks no release. The other jobs run what CI leaves out: steps of the release's suites, and each service's tests with
# only its own dependencies.
name: Weekly

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        target:
          - test-newest
          - test-vllm-newest
          - test-long
          - test-paper-gpu
          - test-seaweedfs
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
      - name: Install etcd, Prometheus, numactl and Chromium
        run: apt-get update -qq && apt-get install -y -qq --no-install-recommends etcd-server etcd-client prometheus curl jq numactl chromium
        env:
          DEBIAN_FRONTEND: noninteractive
      - run: make ${{ matrix.target }}
