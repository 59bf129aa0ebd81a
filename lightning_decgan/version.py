"""The version of this package. The build reads it from here too (`tool.hatch.version` in pyproject.toml)."""

__version__ = "0.12.0"
