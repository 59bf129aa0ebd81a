"""The catalogue of programs: each habit of users stands here once, with what must come of it.

catalogue.py      how a program is declared, and the settings in which it can run
test_programs.py  runs each program in its settings; `script.py` is the script for those that need one
common.py         the modules and Trainers from which most programs begin
modules.py        small variants of one regression, which other tests use too
traits.py         the habits from which `tests/simulation/composed.py` draws whole programs

The other files hold the programs, by subject.
"""
