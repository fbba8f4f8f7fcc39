# The website, which docs/build-website builds with Zensical.
site_name: ruststream
site_description: Any PostgreSQL table as a transactional task queue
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
  - Start:
      - Tutorial: docs/tutorial.md
      - Installing: docs/installing.md
      - Derived tables: docs/derive.md
      - Functions that run after a change: docs/on-change.md
      - The plain SQL edition: docs/plain-sql.md
      - Schedules: docs/schedules.md
      - Recipes: examples/README.md
  - Workers in your language:
      - Python: docs/python.md
      - Django: docs/django.md
      - Any other: docs/workers.md
  - Concepts:
      - Deliveries: docs/concepts.md
      - Order: docs/order.md
      - Batches: docs/batches.md
      - Transactions: docs/transactions.md
  - Operating:
      - Operations: docs/operations.md
      - Privileges: docs/privileges.md
      - More than one server: docs/more-than-one-server.md
      - Why does a task wait?: docs/why.md
      - The web page and metrics: docs/serve.md
      - Security: SECURITY.md
  - Reference:
      - SQL reference: docs/sql-reference.md
      - Editions: docs/editions.md
      - Changes: CHANGELOG.md
  - Client:
      - The client: docs/client.md
      - Client reference: docs/client-reference.md
  - Choosing:
      - Comparison: docs/comparison.md
      - Migrating: docs/migrating.md
      - Beside ruststream-sqlx: docs/beside-ruststream-sqlx.md
      - Reliability: docs/reliability.md
      - Benchmarks: docs/benchmarks.md
  - Source:
      - The source: src/README.md
      - The conformance suite: test/conformance/README.md
      - Contributing: CONTRIBUTING.md
