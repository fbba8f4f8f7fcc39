# The materializations "derived" and "stable_view" for dbt-postgres.  See docs/views/guide.md.
name: ruststream
config-version: 2
require-dbt-version: ">=1.10.0"

on-run-end: "{{ ruststream.warn_of_dropped_models(results) }}{{ ruststream.warn_of_broken_subscriptions() }}"
