"""Take the version and the plain SQL edition from the repository.  This needs make.

A source archive contains both already.
"""

import re
import subprocess
from pathlib import Path

from setuptools import setup

here = Path(__file__).resolve().parent
archive_metadata = here / "PKG-INFO"
if archive_metadata.exists():
    version = re.findall(r"(?m)^Version: (.*)", archive_metadata.read_text("utf-8"))[0]
else:
    top = here.parent.parent
    script = subprocess.check_output(
        ["make", "-s", "--no-print-directory", "print-plain"], cwd=top
    )
    (here / "pg_ruststream" / "ruststream.sql").write_bytes(script)
    control = (top / "ruststream.control").read_text()
    version = re.findall(r"default_version = '(.*)'", control)[0]
    (here / "pg_ruststream" / "version.txt").write_text(version)

setup(version=version)
