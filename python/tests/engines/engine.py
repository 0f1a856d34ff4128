"""Stands for a process of SGLang: it loads the plug-ins, and answers each line with rows.

usage: engine.py HI_ENGRAM_CONFIG
"""

import json
import sys

import torch
import without_gpu  # noqa: F401
from sglang.srt.plugins import load_plugins


def weights(seed: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(seed)
    return torch.randint(0, 256, (1000, 264), dtype=torch.uint8, generator=generator)


if __name__ == "__main__":
    from sglang.srt.mem_cache.engram import create_storage

    load_plugins()
    storage = create_storage(sys.argv[1])
    storage.initialize(weights(1))
    for line in sys.stdin:
        print(json.dumps(storage.lookup(torch.tensor(json.loads(line))).tolist()), flush=True)
    storage.close()
