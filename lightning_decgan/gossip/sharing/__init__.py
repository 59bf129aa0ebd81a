"""Which parts of a program's state a worker may send to others.

policy.py         the list of what may leave a machine
declarations.py   what the user declares shared, or each worker's own
"""
