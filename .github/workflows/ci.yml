name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    # A virtual machine, not a container: the tests start engines and create network namespaces.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        tier: [first, real]
        python: ["3.15"]
        include:
          - {tier: first, python: "3.11"} # the oldest that a node may have
    steps:
      - uses: actions/checkout@v5
        with:
          # Tests take the earlier releases from the history, and are skipped in a shallow clone.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Make the environment with that Python, which sudo would not find
        run: python -m venv .venv
      - name: Run one tier of the tests, and the checks with the first
        run: sudo .ci/run --${{ matrix.tier }}
