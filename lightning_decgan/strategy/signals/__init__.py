"""What a worker does when it gets a signal: it leaves the run, or saves and has its job requeued."""
