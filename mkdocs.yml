# The website, which docs/build-website builds with Zensical.
site_name: ruststream
site_description: Derived data that stays fresh, and any PostgreSQL table as a transactional task queue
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
      - Materialized views and derived tables: docs/derive.md
      - Derived tables beside a managed server: docs/second-server.md
      - Functions that run after a change: docs/on-change.md
      - Schedules: docs/schedules.md
      - Python: docs/python.md
      - Django: docs/django.md
      - Workers in other languages: docs/workers.md
      - The plain SQL edition: docs/plain-sql.md
      - SQLite and MySQL: docs/client.md
      - Operations: docs/operations.md
      - More than one server: docs/more-than-one-server.md
      - Migrating: docs/migrating.md
  - Reference:
      - SQL reference: docs/sql-reference.md
      - Migrations in Django: docs/django-migrations.md
      - Client reference: docs/client-reference.md
      - Why does a task wait?: docs/why.md
      - The web page and metrics: docs/serve.md
      - Databases for Python and Django: docs/python-databases.md
      - Python functions in operation: docs/python-functions.md
      - Results and shared queues in Python: docs/django-tasks.md
      - Privileges: docs/privileges.md
      - Differences between the editions: docs/editions.md
      - Recipes: examples/README.md
      - Security: SECURITY.md
      - Changes: CHANGELOG.md
  - Explanations:
      - Concepts: docs/concepts.md
      - Transactions: docs/transactions.md
      - Order: docs/order.md
      - Batches: docs/batches.md
      - Reliability: docs/reliability.md
      - Benchmarks: docs/benchmarks.md
      - Comparison: docs/comparison.md
      - Beside ruststream-sqlx: docs/beside-ruststream-sqlx.md
      - The source: src/README.md
      - Contributing: CONTRIBUTING.md
