"""The model as gossip sees it.

trained.py       which parameters some worker has trained
layout.py        which tensors gossip
inventory.py     which tensors are trained, frozen, moving averages, statistics, or local
consistency.py   checks that all workers have the same model, and gives them the same weights
memory.py        estimates the memory that gossip takes, and refuses a model that cannot fit
origin.py        keeps those initial weights, from which compressed messages start
reloads.py       notices when the program loads other weights
"""
