"""A folder that the tests put on `PYTHONPATH`, so that each Python that they start runs its `sitecustomize`."""

import os
from pathlib import Path


def add_to_python_path():
    folder = str(Path(__file__).parent)
    folders = [each for each in os.environ.get("PYTHONPATH", "").split(os.pathsep) if each]
    if folder not in folders:
        os.environ["PYTHONPATH"] = os.pathsep.join([*folders, folder])
