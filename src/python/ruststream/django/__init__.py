"""Django's tasks, and functions that follow a model.  See docs/django.md."""

from .adapter import run_pending
from .backend import Backend
from .decorators import each, on_change
from .operations import Derive, Underive

__all__ = ["Backend", "Derive", "Underive", "each", "on_change", "run_pending"]
