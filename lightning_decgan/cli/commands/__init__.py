"""The sub-commands of `decgan`. `main.py` imports only the one that was typed."""
