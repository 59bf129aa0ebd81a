"""What all workers do to their models together, as opposed to gossip between neighbours.

consensus.py     computes the average of all workers
weighing.py      decides who sends for it, and how much each counts
stored_mean.py   keeps that average, and lets it replace a worker's weights for a while
quantized.py     how a slow line carries that average
zeros.py         keeps pruned weights at zero in it
edits.py         gives all workers the changes that the first worker's hooks make
"""
