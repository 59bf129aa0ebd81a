"""Who takes part in a run.

roster.py, weighting.py   the workers, their speeds and their weights
member_changes.py         reports those that have joined or left
grouping.py               which workers of a machine train as one
sites.py                  which workers have the same data
"""
