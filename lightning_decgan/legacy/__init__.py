"""Keeps programs working that were written for an earlier release. Skip this folder at a first reading.

Each module here belongs to one part of the package, which imports it in its last line (`utils/retired.py`). It adds the
old names, arguments and flags to the part, each with a DeprecationWarning that names its successor. It changes no
function but those marked `@wrapped_by_legacy`. `restore.py` has the tools.

To retire a public name, move it here and list it under "Upgrading" in CHANGELOG.md.
"""
