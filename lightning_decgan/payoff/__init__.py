"""Tells the user whether training on several machines pays. Nothing here changes the training.

recorder.py    measures a worker, publishes its figures, and logs those of all
figures.py     those figures, and their sums for each machine
worth.py       estimates what the other machines add to the learning
summary.py     the table and the verdict, for the log, `decgan status` and the report
"""
