"""Counts the weights that a script trains, for `decgan plan`."""
