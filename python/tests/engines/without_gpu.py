"""Importing this makes the modules of SGLang and vLLM importable without a GPU.

Their top packages import kernels, so each is replaced by an empty module with its path.
"""

import importlib.util
import sys
import types
from unittest import mock

for _name in ("sglang", "vllm"):
    if _name not in sys.modules:
        _spec = importlib.util.find_spec(_name)
        _module = types.ModuleType(_name)
        _module.__spec__, _module.__path__ = _spec, list(_spec.submodule_search_locations)
        sys.modules[_name] = _module


def stub(*packages):
    """Makes every module of these packages importable, as a mock."""
    # transformers must have found them missing first.
    importlib.import_module("transformers.image_utils")

    def find_spec(name, *_):
        if name.split(".")[0] in packages:
            return importlib.machinery.ModuleSpec(name, loader, is_package=True)
        return None

    loader = mock.Mock(create_module=lambda _: mock.MagicMock())
    sys.meta_path.append(types.SimpleNamespace(find_spec=find_spec))
