"""From the words after `decgan train` to a checked configuration."""
