# The website, which docs/build-website builds with Zensical.
site_name: ruststream
site_description: A transactional task queue inside PostgreSQL, and materialized views that stay fresh
docs_dir: pages
site_dir: website

theme:
  name: material
  font: false
  features:
    - content.code.copy
    - navigation.sections
    - navigation.top
    - search.highlight
    - search.suggest
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: {icon: material/weather-sunny, name: Light}

plugins:
  - search

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

validation:
  links:
    anchors: warn

# script/test static counts the words from "Tutorial" to "Reference".
nav:
  - Home: README.md
  - Tutorial: docs/tutorial.md
  - Guides:
      - Installing: docs/installing.md
      - Retries and dead tasks: docs/queues/retries.md
      - Priorities and delays: docs/queues/priorities.md
      - Unique tasks: docs/queues/unique.md
      - Cancelling: docs/queues/cancelling.md
      - History: docs/queues/history.md
      - Schedules: docs/queues/schedules.md
      - Mail and webhooks: docs/queues/mail-and-webhooks.md
      - Waiting for many tasks: docs/queues/many-tasks.md
      - Testing: docs/queues/testing.md
      - An incident: docs/queues/incident.md
      - Speed: docs/queues/speed.md
      - Python: docs/python/python.md
      - Django: docs/python/django.md
      - Middleware: docs/python/middleware.md
      - Workers in other languages: docs/queues/workers.md
      - Materialized views and derived tables: docs/derive/derive.md
      - Derived tables beside a managed server: docs/derive/second-server.md
      - Functions that run after a change: docs/derive/on-change.md
      - The plain SQL edition: docs/editions/plain-sql.md
      - SQLite and MySQL: docs/editions/client.md
      - Operations: docs/operations/operations.md
      - More than one server: docs/operations/more-than-one-server.md
      - Migrating: docs/evaluation/migrating.md
  - Reference:
      - SQL reference: docs/sql-reference.md
      - Python and Django reference: docs/python/python-reference.md
      - Python workers: docs/python/python-workers.md
      - Coming from Celery: docs/python/celery.md
      - Client reference: docs/editions/client-reference.md
      - Why does a task wait?: docs/operations/why.md
      - The web page and metrics: docs/operations/serve.md
      - Stability and updates: docs/operations/updating.md
      - Privileges: docs/operations/privileges.md
      - What ruststream does to the server: docs/operations/footprint.md
      - Differences between the editions: docs/editions/editions.md
      - Recipes: examples/README.md
      - Security: SECURITY.md
      - Known defects: docs/known-defects.md
      - Changes: CHANGELOG.md
  - Explanations:
      - Concepts: docs/queues/concepts.md
      - Transactions: docs/queues/transactions.md
      - Order: docs/queues/order.md
      - Batches: docs/queues/batches.md
      - Reliability: docs/evaluation/reliability.md
      - Benchmarks: docs/evaluation/benchmarks.md
      - Comparison: docs/evaluation/comparison.md
      - Beside ruststream-sqlx: docs/evaluation/beside-ruststream-sqlx.md
      - The source: src/README.md
      - Contributing: CONTRIBUTING.md
