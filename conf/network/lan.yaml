# Machines on one switch with Gigabit Ethernet.
defaults:
  - home

mbit: 1000
latency_ms: 0.25
