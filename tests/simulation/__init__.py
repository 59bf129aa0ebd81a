"""Whole runs on a virtual clock and network. A seed decides everything, so every run replays exactly.

The package's own code runs here, from the `Node` or Trainer down to the bytes of a link. Only what the operating system
provides is replaced, and the proof of the key:

kernel.py    the clock, processes and threads
network.py   TCP connections between machines
lab.py       puts the package on those two, and starts workers as `decgan run` or torchrun would
runners.py   runs a test, or the workers of a test, in such a lab
climbers.py  programs whose weights show how much training they hold
storm.py     draws sleeps, splits, deaths, joins, stops and speeds, and checks what must hold in spite of them
"""
