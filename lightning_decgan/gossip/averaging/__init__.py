"""What all workers do to their models together, as opposed to gossip between neighbours.

consensus.py   the average of all workers, which can temporarily replace a worker's weights
quantized.py   how a slow line carries that average
edits.py       gives all workers the changes that the first worker's hooks make
"""
