"""The commands of `decgan` for GANs. `cli/main.py` imports only the one that was typed."""
