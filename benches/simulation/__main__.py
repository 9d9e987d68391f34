"""Prepares the process, and then runs the benchmark: python -m simulation"""

import os
import sys

from . import clock

# The hashes of strings decide the order of sets, and Python reads their seed only when it starts.
if os.environ.get("PYTHONHASHSEED") != "0":
    os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
clock.install()

from .bench import main  # noqa: E402

main()
