"""The parts of `decgan compare`. The script runs in a sandbox (`cli/sandbox/`).

job.py        what the command and the script's processes tell each other

In the command:
running.py    runs the script once, and shows its progress and warnings
goals.py      chooses the score, and which way it is better

In the script:
watching.py   passes on warnings, and refuses a script without a Trainer
takeover.py   gives the script's Trainer the strategy and the workers that are compared
recording.py  records the logged values
"""
