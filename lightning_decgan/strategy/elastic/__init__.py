"""The training loop for workers that differ in speed, or that come and go."""
