"""The exchange: when neighbours swap their parameters, and what each of them adds.

gossiper.py                when a worker gossips. Read this first
turns.py                   when each parameter gets its increments
rounds.py                  one exchange at equal pace, in rounds that all workers share
asynchronous.py            exchanges whenever two workers are ready
neighborhood.py, link.py   a worker's neighbours, and the messages to one of them
exact_messages.py          messages without compression; exact_buffers.py sends buffers beside compressed weights
budget.py                  how large the messages may be; bandwidth_check.py and pauses.py test whether exact ones fit
forecast.py                on a slow line, messages hold the weights that a worker will soon have
outliers.py                rejects implausible messages
drift.py, isolation.py     warn when workers stay apart, or do not swap at all
"""
