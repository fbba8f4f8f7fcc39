"""The functions and classes that an application calls."""
