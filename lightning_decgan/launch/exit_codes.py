"""The exit codes by which a worker tells `decgan run` what has happened."""

BAD_INPUT = 2
"""The exit code of a worker that another try would not help."""

WORKERS_LOST = 75
"""The exit code of a run that ended well with fewer workers than it began with; `EX_TEMPFAIL` of sysexits.h."""

JOINS_AGAIN = 76
"""The exit code of a worker that has left a run that goes on: started again, it joins the others."""
