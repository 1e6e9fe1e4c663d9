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
    steps:
      - uses: actions/checkout@v5
        with:
          # Tests take the earlier releases from the history, and are skipped in a shallow clone.
          fetch-depth: 0
          persist-credentials: false
      - name: Run the checks and the first two tiers of tests
        run: sudo .ci/run
