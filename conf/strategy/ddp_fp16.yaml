# DDP with torch's hook that sends gradients in 16 bits.
defaults:
  - ddp

ddp_comm_hook:
  _target_: hydra.utils.get_method
  path: torch.distributed.algorithms.ddp_comm_hooks.default_hooks.fp16_compress_hook
