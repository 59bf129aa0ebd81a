"""Hides warnings that the user of a command could do nothing about."""

import os
import re
import warnings


def silence_warnings(beginning: str) -> None:
    """Leave out warnings that begin so, in this process and in the workers that it starts."""
    beginning = re.split("[,:\n]", beginning.strip())[0]  # the first two separate the parts of the variable
    warnings.filterwarnings("ignore", re.escape(beginning))
    os.environ["PYTHONWARNINGS"] = ",".join(filter(None, [f"ignore:{beginning}", os.environ.get("PYTHONWARNINGS")]))
