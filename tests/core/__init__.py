"""One whole run of each kind that the package exists for. With the units and the doctests, these are `make test`."""
