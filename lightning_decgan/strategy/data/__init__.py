"""Which samples a worker reads, and where in them a resumed run continues."""
