"""Several parts together, with real training or threads. These take too long for `make test`."""
