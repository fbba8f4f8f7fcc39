"""Django's tasks, and functions that follow a model.  See docs/python/django.md."""

from .adapter import run_pending
from .backend import Backend, options
from .decorators import each, on_change
from .operations import Derive, Underive
from .rederive import Rederive

__all__ = [
    "Backend",
    "Derive",
    "Rederive",
    "Underive",
    "each",
    "on_change",
    "options",
    "run_pending",
]
