"""Connections, drivers and pools.  This package knows nothing about tasks."""
