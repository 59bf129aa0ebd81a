"""The training loop. `elastic/` extends it for workers that differ in speed, or come and go."""
