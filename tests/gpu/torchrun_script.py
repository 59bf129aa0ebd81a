"""A script for torchrun as users of GPUs write it, with NCCL, float16 and a GradScaler. Without a GPU it uses gloo."""

import os

import torch
import torch.distributed as dist
from torch import nn


def main():
    has_gpu = torch.cuda.is_available()
    dist.init_process_group("nccl" if has_gpu else "gloo")
    device, device_ids = torch.device("cpu"), None
    if has_gpu:
        device_ids = [int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count()]
        device = torch.device("cuda", *device_ids)
        torch.cuda.set_device(device)
    torch.manual_seed(0)
    truth = torch.randn(64, 1, device=device)
    torch.manual_seed(dist.get_rank())
    network = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 1)).to(device)
    model = nn.parallel.DistributedDataParallel(network, device_ids=device_ids)
    optimizer, scaler = torch.optim.AdamW(model.parameters(), 3e-3), torch.amp.GradScaler(enabled=has_gpu)
    for step in range(1, 301):
        points = torch.randn(64, 64, device=device)
        with torch.autocast(device.type, torch.float16, enabled=has_gpu):
            loss = (model(points) - points @ truth).square().mean()
        optimizer.zero_grad()
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        if step % 100 == 0:
            total = loss.detach().float().clone()
            dist.all_reduce(total)
            dist.barrier(device_ids=device_ids)
            if dist.get_rank() == 0:
                result = {"loss": float(total) / dist.get_world_size(), "workers": dist.get_world_size()}
                torch.save(result | {"step": step, "weights": model.module.state_dict()}, "model.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
