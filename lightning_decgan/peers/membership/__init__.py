"""Who takes part in a run. Nothing here has a socket, a thread or a clock.

members.py            tracks which workers take part, as a state machine
status.py, tables.py  define what a worker publishes about itself, and encode the membership table
routes.py             finds the way to a worker that has no direct link
"""
