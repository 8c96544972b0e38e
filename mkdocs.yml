# The manual, built by Zensical: "zensical serve" or "zensical build --strict".
site_name: django_belay
site_description: Durable background jobs for Django

theme:
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections]

nav:
  - Overview: index.md
  - Tutorial:
      - tutorial/first-job.md
      - tutorial/approval-and-progress.md
  - Writing jobs:
      - how-to/jobs.md
      - how-to/retries.md
      - how-to/debounce.md
      - how-to/serial.md
      - how-to/steps.md
      - how-to/budgets.md
      - how-to/approvals.md
      - how-to/pydantic-ai.md
      - how-to/model-clients.md
      - how-to/signals.md
      - how-to/messages.md
      - how-to/progress.md
      - how-to/child-jobs.md
      - how-to/workflows.md
      - how-to/schedules.md
      - how-to/execution.md
      - how-to/cancellation.md
      - how-to/async.md
      - how-to/chunks.md
      - how-to/middleware.md
      - how-to/encryption.md
      - how-to/testing.md
      - how-to/django-tasks.md
      - how-to/migrating.md
  - Patterns:
      - patterns/saga.md
      - patterns/payment-deadline.md
      - patterns/reminder.md
      - patterns/subscription.md
      - patterns/chat.md
      - patterns/fan-out.md
      - patterns/progress-bar.md
      - patterns/import-file.md
  - Running jobs:
      - how-to/deploy.md
      - how-to/upgrading.md
      - how-to/changing-code.md
      - how-to/forks.md
      - how-to/queues.md
      - how-to/rate-limits.md
      - how-to/admin.md
      - how-to/commands.md
      - how-to/history.md
      - how-to/admin-themes.md
      - how-to/mcp.md
      - how-to/alerts.md
      - how-to/monitoring.md
      - how-to/troubleshooting.md
      - how-to/postgresql.md
      - how-to/elixir.md
      - how-to/journal.md
      - how-to/journal-recovery.md
  - Background:
      - explanation/guarantees.md
      - explanation/replay-rules.md
      - explanation/choosing.md
      - explanation/comparison.md
      - explanation/postgresql-or-journal.md
      - internals/failure-modes.md
      - internals/architecture.md
  - Reference:
      - Python API:
          - reference/api/jobs.md
          - reference/api/steps.md
          - reference/api/context.md
          - reference/api/handles.md
          - reference/api/client.md
          - reference/api/workflows.md
          - reference/api/management.md
          - reference/api/testing.md
          - reference/api/integrations.md
      - Features:
          - reference/admin.md
          - reference/approvals.md
          - reference/budgets.md
          - reference/celery.md
          - reference/django-tasks.md
          - reference/elixir.md
          - reference/execution.md
          - reference/history.md
          - reference/jobs.md
          - reference/journal.md
          - reference/outbox.md
          - reference/monitoring.md
          - reference/postgresql.md
          - reference/progress.md
          - reference/pydantic-ai.md
          - reference/queues.md
          - reference/replay.md
          - reference/schedules.md
          - reference/steps.md
          - reference/testing.md
          - reference/waits.md
          - reference/workers.md
          - reference/workflows.md
      - reference/settings.md
      - reference/commands.md
      - reference/concurrency.md
      - reference/input.md
      - reference/errors.md
      - reference/signals.md
      - reference/checks.md
      - reference/problems.md
      - reference/platforms.md
      - internals/records.md
      - internals/store-v2.md
      - internals/conformance.md
      - internals/performance.md
      - internals/benchmarks.md
      - internals/soak.md
      - reference/glossary.md

markdown_extensions:
  - admonition
  - def_list
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc:
      permalink: true

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            docstring_options:
              returns_multiple_items: false
              returns_named_value: false
            docstring_section_style: list
            filters: ["!^_"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
