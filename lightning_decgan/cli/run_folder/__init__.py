"""Finds a run's folder and reads its files."""
