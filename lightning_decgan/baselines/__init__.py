"""The methods that gossip is compared with, as Lightning strategies for the workers of one machine.

ddp.py        DDP, with or without a communication hook. It counts its bytes, and can run on an emulated network
power_sgd.py  DDP with low-rank gradients
local_sgd.py  local SGD and DiLoCo, which average the weights now and then
metering.py   counts what torch's collectives send
"""

from lightning_decgan.baselines.ddp import DDP
from lightning_decgan.baselines.local_sgd import LocalSGD
from lightning_decgan.baselines.power_sgd import PowerSGD

__all__ = ["DDP", "LocalSGD", "PowerSGD"]
