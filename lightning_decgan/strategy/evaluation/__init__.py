"""Which model and which data a validation, a test or a prediction uses."""
