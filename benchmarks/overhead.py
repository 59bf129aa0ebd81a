"""What does the strategy cost where the network is free? Milliseconds a step over loopback.

    python benchmarks/overhead.py

This is `network.py` on one machine's loopback, without root. `accelerator`: the processor sleeps for 100 ms a step, as
when a GPU computes; `cpu`: real convolutions share the cores with the exchange. Turns are many and short, as
busy cores of a virtual machine change their speed by more than gossip costs.
"""

from __future__ import annotations

from network import main

if __name__ == "__main__":
    main("overhead", __doc__, ["loopback"], ["DDP", "ring", "ring, exact order", "one peer"], turns=8, seconds=3)
