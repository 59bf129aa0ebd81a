"""How workers find their run, and what its terminals say about it.

meeting.py, elastic.py    connect workers that start together, and those of `decgan run`
launcher.py               what a worker tells the launcher that has started it
restart.py                keeps a restarted worker from setting its run back
election.py               chooses who begins a run again when all its workers were lost
entrance.py, progress.py  log where others can join, and the training's progress
script.py                 warns if the machines run different scripts
"""
