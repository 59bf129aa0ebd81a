"""What `decgan run` and its workers both know. Nothing here imports torch, so that the command starts quickly.

invitation.py    a run's address and key, and why a call may have failed
exits.py         how a worker ends, and tells the command what has happened
activity.py      the lines by which a worker shows that long work goes on
description.py   what the command tells each worker that it starts
journal.py       what the command and its workers record while they run
"""
