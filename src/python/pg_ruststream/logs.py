"""The logger."""

import logging

log = logging.getLogger("ruststream")
