# Every check of .ci/run --release, once a week. The tests of the contracts' vectors are skipped: see tests/README.md.
name: Release tier

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  release:
    runs-on: ubuntu-24.04
    # .ci/run installs Debian 12's packages. --init reaps the processes that the tests kill.
    container:
      image: node:26-bookworm
      options: --init --shm-size=1g
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0  # Some tests run earlier releases.
      - uses: mamba-org/setup-micromamba@v2
      - uses: dtolnay/rust-toolchain@stable  # Builds orjson for a Python that it has no wheel for.
      - run: bash .ci/run --release
