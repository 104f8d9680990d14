# A failure here means that Segue or its test shim needs work before it can support vLLM's newest release.
name: Newest vLLM

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: python:3.11-bookworm
      # The tests kill process trees, whose orphans need an init process. vLLM needs more than the default shared memory.
      options: --init --shm-size=2g
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install etcd
        run: apt-get update -qq && apt-get install -y -qq --no-install-recommends etcd-server
        env:
          DEBIAN_FRONTEND: noninteractive
      - run: make test-vllm-newest
