"""The callbacks that `decgan train` adds by itself."""
