"""Charts of training curves, and drawings of topologies."""
