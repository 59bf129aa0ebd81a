"""What `decgan run` and its workers both know. Nothing here imports torch, so that the command starts quickly.

invitation.py   a run's address and key, and the variables and files through which the two talk
journal.py      the record of a machine's progress and checkpoints
"""
