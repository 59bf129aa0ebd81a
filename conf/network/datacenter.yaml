# Machines in one data centre.
defaults:
  - home

mbit: 10000
latency_ms: 0.05
