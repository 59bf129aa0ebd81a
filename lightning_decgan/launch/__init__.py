"""What `decgan run` and its workers both know. Nothing here imports torch, so that the command starts quickly.

invitation.py    a run's address and key, and why a call may have failed
exit_codes.py    how a worker tells the command what has happened
description.py   what the command tells each worker that it starts
journal.py       what the command and its workers record while they run
"""
