"""The parts of the training loop that every run has."""
