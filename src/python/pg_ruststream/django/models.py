"""Django sends the signals of migrate only to applications that have this module."""
