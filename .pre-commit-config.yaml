# The hooks run the tools of the active environment (see CONTRIBUTING.md), so that they are the same
# versions as in CI.
default_install_hook_types: [pre-commit]
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: python -m ruff check --fix --exit-non-zero-on-fix
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: ruff-format
        name: ruff format
        entry: python -m ruff format
        language: system
        types_or: [python, pyi]
        require_serial: true
      - id: mypy
        name: mypy
        entry: python -m mypy
        language: system
        pass_filenames: false
        files: ^(django_belay/|tests/settings\.py|pyproject\.toml)
      - id: lint-imports
        name: layers
        entry: lint-imports
        language: system
        pass_filenames: false
        files: ^(django_belay/|pyproject\.toml)
      - id: fast-tests
        name: tests without a database
        entry: python -m pytest -q tests/unit --tier=quick
        language: system
        pass_filenames: false
        files: \.(py|sql|toml)$
