"""Runs a user's script for a trial, so that it changes none of the user's files and leaves no process behind.

sandbox.py   decides where the script may write, and starts it
copying.py   copies the user's project, so that the script can write there as usual
landlock.py  makes Linux refuse every other write
keeper.py    the script's parent process, which ends all of its processes when the command ends
"""
