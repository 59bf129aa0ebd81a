"""Which random numbers a worker draws.

seeds.py         in a Trainer and under Fabric
own_numbers.py   in a `Node`
generators.py    reads and seeds the generators
"""
