"""The pictures of samples, and the charts in a run's report."""
