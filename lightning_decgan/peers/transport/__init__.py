"""The connections between workers, and the delivery of messages over them.

link.py, dial.py, security.py  carry one connection, open it, and authenticate it
place.py, refusals.py          hold a worker's addresses and keys, and log who was refused
tcp.py, stripes.py             keep a connection fast on a line with long queues or lost packets
switchboard.py, mesh.py        keep connections to all workers, send messages and wait for them
dispatcher.py, limits.py       hand arriving messages to their handlers, and decide how large one may be
router.py, tunnel.py           relay messages between workers that have no link
local.py                       makes torch's own process groups among the workers of one machine
emulation.py                   lets the workers of one machine act as machines on a slower network
speed.py, waits.py             measure bandwidth and latency, and how long the training waits
"""
