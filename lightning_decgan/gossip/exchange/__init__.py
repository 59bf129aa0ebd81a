"""The exchange: when neighbours swap their parameters, and what each of them adds.

gossiper.py                when a worker gossips. Read this first
rounds.py                  one exchange at equal pace, in rounds that all workers share
own_pace.py                exchanges between workers that run at different speeds
correction.py              corrects the gradients of sites with their own data; corrected.py lets it learn from swaps
ledger.py                  keeps the sum of all corrections at zero; untrained.py keeps them off unused weights
neighborhood.py, link.py   a worker's neighbours, and the messages to one of them
budget.py                  how large the messages may be; bandwidth_check.py tests whether exact ones fit
forecast.py                on a slow line, messages hold the weights that a worker will soon have
outliers.py                rejects implausible messages
drift.py, isolation.py     warn when workers stay apart, or do not swap at all
"""
