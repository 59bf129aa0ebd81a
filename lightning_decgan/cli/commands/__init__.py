"""The commands of `decgan` for gossip. `main.py` imports only the one that was typed."""
