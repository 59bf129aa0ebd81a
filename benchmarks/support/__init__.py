"""What the commands in `benchmarks/` are built from: the harness, emulated networks, tasks and reports."""
