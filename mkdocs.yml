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

nav:
  - Home: README.md
  - Installing: docs/installing.md
  - Tutorial: docs/tutorial.md
  - Guide:
      - Concepts: docs/guide/concepts.md
      - Tasks: docs/guide/tasks.md
      - Schedules: docs/guide/schedules.md
      - Your own table as a queue: docs/guide/own-table.md
      - Transactions: docs/guide/transactions.md
      - Order and speed: docs/guide/order-and-speed.md
      - Tenants: docs/guide/tenants.md
      - Work outside the server: docs/guide/outside.md
      - Recipes: examples/README.md
  - Python and Node.js:
      - Python: docs/python/python.md
      - Django: docs/python/django.md
      - Python reference: docs/python/reference.md
      - Node.js: docs/node/node.md
  - Other databases:
      - The plain SQL edition: docs/editions/plain-sql.md
      - SQLite and MySQL: docs/editions/client.md
      - SQLite: docs/editions/sqlite.md
      - MySQL and MariaDB: docs/editions/mysql.md
      - ORMs and schema tools: docs/editions/orms.md
  - Materialized views:
      - Guide to views: docs/views/guide.md
      - Reference for views: docs/views/reference.md
  - Operations:
      - Production: docs/operations/production.md
      - Troubleshooting: docs/operations/troubleshooting.md
      - Workers outside the server: docs/operations/workers.md
      - The console and metrics: docs/operations/console.md
      - Privileges: docs/operations/privileges.md
      - Scaling: docs/operations/scaling.md
      - Security: SECURITY.md
      - Known defects: docs/known-defects.md
  - Reference:
      - Queues: docs/sql/queues.md
      - Subscriptions and schedules: docs/sql/subscriptions.md
      - Waiting and delivering: docs/sql/delivering.md
      - Views and settings: docs/sql/views-and-settings.md
      - The command line: docs/command-line.md
      - Limits of size: docs/limits.md
  - Choosing ruststream:
      - Comparison: docs/comparison.md
      - Migrating: docs/migrating.md
      - Benchmarks: docs/benchmarks.md
      - Reliability: docs/reliability.md
  - The project:
      - Changes: CHANGELOG.md
      - The source: src/README.md
      - The source of the views: src/derive/README.md
      - What the extension does to the server: src/FOOTPRINT.md
      - The tests: test/README.md
      - Contributing: CONTRIBUTING.md
