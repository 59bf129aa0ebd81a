"""What workers do with messages: swaps, collectives and long transfers.

swaps.py                  exchanges messages between two neighbours
shared_memory.py          carries the large ones between the workers of one machine
world.py, collectives.py  provide ranks and collectives
all_reduce.py             takes the mean of many numbers with them; averages.py applies that to models
transfer.py, objects.py   send a large file so that it outlives a break, and serialise objects
results.py                keeps the results of finished trainings for workers that join a later one
"""
