"""The worker, which runs many tasks."""
