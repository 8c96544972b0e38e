# The checks that need only Python. .ci/run has the full set: see CONTRIBUTING.md.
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
  tests:
    name: Python ${{ matrix.python }}, Django ${{ matrix.django }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        # The same pairs as in .ci/run.
        include:
          - { python: "3.11", django: "5.2" }
          - { python: "3.12", django: "6.0" }
          - { python: "3.13", django: "6.1" }
          - { python: "3.14", django: "6.1" }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: pyproject.toml
      - name: Select the Django version
        env:
          DJANGO: ${{ matrix.django }}
        run: |
          echo "Django==$DJANGO.*" >"$RUNNER_TEMP/constraints.txt"
          echo "PIP_CONSTRAINT=$RUNNER_TEMP/constraints.txt" >>"$GITHUB_ENV"
      # Tests that need the contracts' vectors are skipped, because the vectors are not in the repository.
      # The runner has Docker, which the tests would otherwise prefer to the embedded server.
      - name: Run the quick suite
        run: python3 -m tests --postgres=embedded

  static:
    name: Linters, manual and distributions
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
          cache: pip
          cache-dependency-path: pyproject.toml
      - name: Create the development environment
        run: |
          python=$(python3 -m example_project.bootstrap dev)
          dirname "$python" >>"$GITHUB_PATH"
      - run: ruff check
      - run: ruff format --check
      - run: mypy
      - run: lint-imports
      - run: pyright --pythonpath "$(command -v python)" tests/typing
      - run: zensical build --clean --strict
      - run: python .ci/check_distributions.py
