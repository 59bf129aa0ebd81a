# Offices in different towns.
defaults:
  - home

mbit: 100
latency_ms: 10
