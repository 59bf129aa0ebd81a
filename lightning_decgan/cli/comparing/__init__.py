"""What `decgan compare` does inside the user's script.

job.py         what the command tells the script's processes
takeover.py    gives the script's Trainer the strategy and the workers that are compared
recording.py   records the logged values
protection.py  keeps the script from changing the user's files
"""
