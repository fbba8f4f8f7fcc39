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
  - Tutorial: docs/tutorial.md
  - Installing: docs/installing.md
  - Queues:
      - Concepts: docs/guide/concepts.md
      - Your own table as a queue: docs/guide/own-table.md
      - Retries and dead tasks: docs/queues/retries.md
      - Priorities and delays: docs/queues/priorities.md
      - Unique tasks: docs/queues/unique.md
      - Cancelling: docs/queues/cancelling.md
      - History: docs/queues/history.md
      - Schedules: docs/guide/schedules.md
      - Mail and webhooks: docs/queues/mail-and-webhooks.md
      - Waiting for many tasks: docs/queues/many-tasks.md
      - Testing: docs/queues/testing.md
      - Transactions: docs/guide/transactions.md
      - Order: docs/queues/order.md
      - Tenants: docs/guide/tenants.md
      - Batches: docs/queues/batches.md
      - Speed: docs/queues/speed.md
      - Workers in other languages: docs/queues/workers.md
      - Recipes: examples/README.md
  - Python and Django:
      - Python: docs/python/python.md
      - Django: docs/python/django.md
      - Coming from Celery: docs/python/celery.md
      - Middleware: docs/python/middleware.md
      - Python workers: docs/operations/workers.md
      - Python and Django reference: docs/python/reference.md
  - Node.js: docs/node/node.md
  - Materialized views:
      - Materialized views and derived tables: docs/views/guide.md
      - Functions that run after a change: docs/derive/on-change.md
      - Derived tables beside a managed server: docs/derive/second-server.md
  - Managed servers:
      - The plain SQL edition: docs/editions/plain-sql.md
      - Differences between the editions: docs/editions/editions.md
  - SQLite and MySQL:
      - SQLite and MySQL: docs/editions/client.md
      - SQLite: docs/editions/sqlite.md
      - MySQL and MariaDB: docs/editions/mysql.md
      - ORMs and schema tools: docs/editions/orms.md
      - Handlers in your application: docs/editions/application-handlers.md
      - Client reference: docs/command-line.md
  - Operations:
      - Operations: docs/operations/production.md
      - Deploying a change: docs/operations/deploying.md
      - An incident: docs/queues/incident.md
      - Why does a task wait?: docs/operations/why.md
      - The console and metrics: docs/operations/console.md
      - Privileges: docs/operations/privileges.md
      - Moving a database: docs/operations/moving.md
      - More than one server: docs/operations/scaling.md
      - Stability and updates: docs/operations/updating.md
      - What ruststream does to the server: src/FOOTPRINT.md
      - Security: SECURITY.md
      - Limits of size: docs/limits.md
      - Known defects: docs/known-defects.md
  - SQL reference:
      - Overview: docs/sql-reference.md
      - Queues: docs/sql/queues.md
      - Subscriptions: docs/sql/subscriptions.md
      - Waiting and delivering: docs/sql/delivering.md
      - A worker's round: docs/sql/exchange.md
      - Schedules: docs/sql/schedules.md
      - Changes: docs/views/reference.md
      - Operating: docs/sql/operating.md
      - Monitoring views: docs/sql/views-and-settings.md
      - Roles: docs/sql/roles.md
      - Settings: docs/sql/settings.md
      - Partitions and Citus: docs/sql/partitions.md
  - Choosing ruststream:
      - Comparison: docs/comparison.md
      - Migrating: docs/migrating.md
      - Reliability: docs/reliability.md
      - Benchmarks: docs/benchmarks.md
      - Benchmarks of views: docs/evaluation/view-benchmarks.md
      - Beside ruststream-sqlx: docs/evaluation/beside-ruststream-sqlx.md
  - The project:
      - Changes: CHANGELOG.md
      - The source: src/README.md
      - The source of the views: src/derive/README.md
      - The tests: test/README.md
      - Contributing: CONTRIBUTING.md
