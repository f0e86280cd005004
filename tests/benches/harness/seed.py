"""Gives tests random data that is the same in every run, unless HOLDFAST_SEED names another seed."""

import os
from random import Random


def seeded_bytes(size: int, name: object = "") -> bytes:
    """Returns incompressible bytes. Different names give different bytes."""
    return Random(f"{os.environ.get('HOLDFAST_SEED') or 0}/{name}").randbytes(size)
