"""The correction: sites with their own data subtract from their gradients what sets them apart from the others.

correction.py   the method. Read this first
corrected.py    the exchanges from whose swaps it learns
ledger.py       keeps the sum of all corrections at zero
untrained.py    keeps them off weights that nobody trains
"""
