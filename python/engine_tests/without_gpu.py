"""Importing this makes the modules of SGLang and vLLM importable without a GPU.

Their top packages import kernels, so each is replaced by an empty module with its path.
"""

import importlib.util
import sys
import types

for _name in ("sglang", "vllm"):
    if _name not in sys.modules:
        _spec = importlib.util.find_spec(_name)
        _module = types.ModuleType(_name)
        _module.__spec__, _module.__path__ = _spec, list(_spec.submodule_search_locations)
        sys.modules[_name] = _module
