"""The front end for scripts that are written for torchrun. It is active only under `decgan run`.

    hooks.py       what is replaced in torch, and what is refused. `strategy/autoload.py` installs it
    wrapper.py     takes the place of `DistributedDataParallel`
    worker.py      connects, and gossips after the optimizers have stepped. Read this first
    uses.py        notices that the script validates or saves a network
    watch.py       warns of a script that trains without gossip

`hooks.py` is imported during `import torch`, which may itself be part of any import of this package. So it,
`wrapper.py` and `watch.py` import only `compat/` at once, and the rest when they are called.
"""
