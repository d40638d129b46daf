"""Derive random seeds: one that all learners share, or a separate stream for each purpose."""

import random
import zlib

import numpy as np
import torch


def seed_everything(seed: int) -> None:
    """Seed Python, NumPy and PyTorch. Use the same seed on all learners: they must create the same model."""
    random.seed(seed)
    np.random.seed(seed % 2**32)
    torch.manual_seed(seed)


def seed_for(purpose: str, seed: int, *path: int) -> int:
    """Return the seed of an independent random stream, for instance ("noise", seed, rank).

    It is the same on every machine and in every run.
    """
    key = (zlib.crc32(purpose.encode()), *path)
    return int(np.random.SeedSequence(seed, spawn_key=key).generate_state(1, np.uint64)[0] >> np.uint64(1))


def generator(purpose: str, seed: int, *path: int, device: torch.device | str = "cpu") -> torch.Generator:
    """Return the random stream with the seed of `seed_for`. A GPU draws other numbers than a CPU."""
    return torch.Generator(device).manual_seed(seed_for(purpose, seed, *path))
