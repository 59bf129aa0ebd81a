"""Which random numbers a worker draws (`seeds.py`), and how the generators are read and seeded (`generators.py`)."""
