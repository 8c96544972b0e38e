# The checks that need no Debian packages. .ci/run has the full set: see CONTRIBUTING.md.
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
        python: ["3.14"]
        django: ["5.2", "6.0", "6.1"]
        include:
          - python: "3.15"
            django: "6.1"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0  # Some tests run earlier releases.
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: constraints.txt
      - uses: dtolnay/rust-toolchain@stable  # Builds orjson, which has no wheel for 3.15.
        if: matrix.python == '3.15'
      - name: Install the locked dependencies, with this version of Django
        run: |
          grep -vE '^(django|django-unfold)==' constraints.txt >"$RUNNER_TEMP/constraints.txt"
          python3 -m venv .venv/ci
          .venv/ci/bin/pip install -c "$RUNNER_TEMP/constraints.txt" -e '.[test]' 'django==${{ matrix.django }}.*'
      # Tests that need the contracts' vectors are skipped, because the vectors are not in the repository.
      # The runner has Docker, which the tests would otherwise prefer to the embedded server.
      - name: Run the merge tier
        run: .venv/ci/bin/python -m tests --no-venv --postgres=embedded --tier=merge --suite=core --suite=postgres --suite=journal --suite=older

  postgresql:
    name: PostgreSQL 17
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - uses: mamba-org/setup-micromamba@v2
      - run: micromamba create -q -y -p "$PWD/.venv/postgresql/17" -c conda-forge postgresql=17
      - run: python3 -m tests --postgres=embedded --require-tools tests/platforms/test_versions.py -k 17

  macos:
    name: macOS
    runs-on: macos-15
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - name: Run the quick tier
        run: python3 -m tests --postgres=embedded
      - name: Run real workers, isolated jobs and a journal's owner
        if: ${{ !cancelled() }}
        run: >-
          python3 -m tests --postgres=embedded
          tests/integration/worker/test_isolation.py
          tests/integration/storage/test_journal_owner.py
          tests/projects/guides/test_readme.py
          tests/projects/test_preload.py::test_every_process_comes_from_one_load

  windows:
    name: Windows
    runs-on: windows-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
      - name: Start the runner's PostgreSQL server
        run: Get-Service postgresql* | Set-Service -StartupType Manual -PassThru | Start-Service
      - run: python -m venv .venv
      - run: .venv/Scripts/python -m pip install . -r tests/windows/requirements.txt -c constraints.txt
      - run: .venv/Scripts/pytest tests/windows
        env:
          # The runner image's documented account.
          DATABASE_URL: postgresql://postgres:root@127.0.0.1:5432/postgres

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
          python-version-file: .python-version
          cache: pip
          cache-dependency-path: constraints.txt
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
