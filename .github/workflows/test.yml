name: Test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        # The other parts contain the extended and the heavy tier. They run nightly and on request.
        part: ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request') && '["ci"]' || '["extended", "1", "2", "3"]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The privileged tests need root and Debian 12's packages. Some heavy tests need Go.
    container:
      image: golang:1.26-bookworm
      options: --privileged --init --shm-size=8g
    env:
      FLYQ_TEST_PRIVILEGED: "1"
    steps:
      - run: apt-get update && apt-get install --yes bzip2 default-jdk-headless iproute2 maven python3-dev python3-venv
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the compatibility tests need the released commits
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
      - run: make test-all PART=${{ matrix.part }}
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: reports-${{ matrix.part }}
          path: build/reports
