"""The parser for the command line of `decgan train`, and the sources from which `settle.py` completes it."""
