"""The benchmarks run, and their tables are those of their stored results."""
