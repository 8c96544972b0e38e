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
      - tutorial/replay.md
      - tutorial/approval-and-progress.md
  - Everyday guides:
      - how-to/jobs.md
      - how-to/steps.md
      - explanation/replay-rules.md
      - how-to/retries.md
      - how-to/schedules.md
      - how-to/testing.md
      - how-to/deploy.md
      - how-to/queues.md
      - how-to/admin.md
      - how-to/troubleshooting.md
  - Background:
      - explanation/comparison.md
      - explanation/choosing.md
      - explanation/guarantees.md
  - More about writing jobs:
      - how-to/keys.md
      - how-to/rate-limits.md
      - how-to/budgets.md
      - how-to/signals.md
      - how-to/approvals.md
      - how-to/progress.md
      - how-to/undo.md
      - how-to/deadlines.md
      - how-to/child-jobs.md
      - how-to/workflows.md
      - how-to/chunks.md
      - how-to/execution.md
      - how-to/concurrency.md
      - how-to/middleware.md
      - how-to/django-tenants.md
      - how-to/encryption.md
  - Recipes:
      - patterns/webhook.md
      - patterns/outgoing-webhooks.md
      - patterns/import-file.md
      - patterns/supersede.md
      - patterns/progress-bar.md
      - patterns/sync-tenants.md
      - patterns/delete-tenant.md
      - patterns/saga.md
      - patterns/payment-deadline.md
      - patterns/reminder.md
      - patterns/subscription.md
      - patterns/chat.md
  - More about running jobs:
      - how-to/workers.md
      - how-to/changing-code.md
      - how-to/upgrading.md
      - how-to/upgrading-older.md
      - how-to/monitoring.md
      - how-to/commands.md
      - how-to/tags.md
      - how-to/forks.md
  - Storage:
      - how-to/postgresql.md
      - how-to/journal.md
      - how-to/journal-recovery.md
  - Integrations:
      - how-to/migrating.md
      - how-to/django-tasks.md
      - how-to/pydantic-ai.md
      - how-to/model-clients.md
      - how-to/mcp.md
      - how-to/elixir.md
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
      - reference/settings.md
      - reference/commands.md
      - reference/input.md
      - reference/limits.md
      - reference/job-rules.md
      - reference/step-rules.md
      - reference/errors.md
      - reference/signals.md
      - reference/checks.md
      - reference/compatibility.md
      - reference/platforms.md
      - reference/glossary.md
  - Internals:
      - internals/index.md
      - internals/old-data.md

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
  - redirects:
      redirect_maps:
        explanation/architecture.md: internals/architecture.md
        explanation/failure-modes.md: internals/failure-modes.md
        explanation/postgresql-or-journal.md: how-to/journal.md
        how-to/admin-themes.md: how-to/admin.md
        how-to/alerts.md: how-to/monitoring.md
        how-to/async.md: how-to/concurrency.md
        how-to/cancellation.md: how-to/undo.md
        how-to/debounce.md: how-to/keys.md
        how-to/history.md: how-to/admin.md
        how-to/messages.md: how-to/signals.md
        how-to/move-to-postgresql.md: how-to/journal.md
        how-to/serial.md: how-to/keys.md
        patterns/fan-out.md: how-to/child-jobs.md
        reference/admin.md: how-to/admin.md
        reference/approvals.md: how-to/approvals.md
        reference/benchmarks.md: internals/benchmarks.md
        reference/budgets.md: how-to/budgets.md
        reference/celery.md: how-to/migrating.md
        reference/compensations.md: how-to/undo.md
        reference/concurrency.md: how-to/concurrency.md
        reference/conformance.md: internals/conformance.md
        reference/django-tasks.md: how-to/django-tasks.md
        reference/elixir.md: how-to/elixir.md
        reference/execution.md: how-to/execution.md
        reference/history.md: how-to/admin.md
        reference/jobs.md: how-to/jobs.md
        reference/journal.md: how-to/journal.md
        reference/mismatches.md: how-to/changing-code.md
        reference/monitoring.md: how-to/monitoring.md
        reference/outbox.md: how-to/journal.md
        reference/performance.md: internals/performance.md
        reference/postgresql.md: how-to/postgresql.md
        reference/problems.md: how-to/troubleshooting.md
        reference/progress.md: how-to/progress.md
        reference/pydantic-ai.md: how-to/pydantic-ai.md
        reference/queues.md: how-to/queues.md
        reference/records.md: internals/records.md
        reference/replay.md: explanation/replay-rules.md
        reference/schedules.md: how-to/schedules.md
        reference/soak.md: internals/soak.md
        reference/steps.md: how-to/steps.md
        reference/store-v2.md: internals/store-v2.md
        reference/testing.md: how-to/testing.md
        reference/waits.md: how-to/signals.md
        reference/workers.md: how-to/workers.md
        reference/workflows.md: how-to/workflows.md
