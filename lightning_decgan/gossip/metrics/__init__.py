"""How torchmetrics are computed across workers.

metric_states.py   gathers their states, which may differ in length between workers
site_metrics.py    computes at each site those whose states may hold samples
"""
