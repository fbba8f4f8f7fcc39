"""Take the version and the plain SQL edition from the repository.  This needs make."""

import re
import subprocess
from pathlib import Path

from setuptools import setup

here = Path(__file__).resolve().parent
top = here.parent.parent
script = subprocess.check_output(
    ["make", "-s", "--no-print-directory", "print-plain"], cwd=top
)
(here / "pg_ruststream" / "ruststream.sql").write_bytes(script)
control = (top / "ruststream.control").read_text()
setup(version=re.findall(r"default_version = '(.*)'", control)[0])
