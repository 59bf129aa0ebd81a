"""How torchmetrics are computed across workers.

metric_states.py   gathers their states, which may differ in length between workers
real_features.py   keeps the real features of FID and KID when workers come and go
site_metrics.py    computes at each site those whose states may hold samples
"""
