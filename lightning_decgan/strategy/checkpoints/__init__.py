"""The checkpoint format, and how workers save, send and load checkpoints."""
