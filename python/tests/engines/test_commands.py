"""Each engine's command line in the documentation passes that engine's own argument parser."""

from __future__ import annotations

import argparse
import importlib
import json
import pathlib
import re
import shlex
import sys
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
from mneme.sglang import engram

ROOT = pathlib.Path(__file__).resolve().parents[3]


def documented(program: str) -> Iterator[list[str]]:
    """The arguments of each command. It ends at a line break that is not escaped or quoted."""
    pattern = rf"^(?:\w+=\S+ )*{program} ((?:'[^']*'|[^'\n])*)"
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md")]
    text = "\n".join(page.read_text() for page in pages).replace("\\\n", "")
    commands = re.findall(pattern, text, re.MULTILINE)
    assert commands, f"no page has a command of {program}"
    return map(shlex.split, commands)


def check_adapter(module: str, name: str, options: dict[str, Any]) -> None:
    assert hasattr(importlib.import_module(module), name)
    assert options["cache"] and options["layout"]["revision"]


def test_the_documented_commands_of_sglang_parse(monkeypatch: pytest.MonkeyPatch) -> None:
    # These rules apply after parsing, and need torchvision.
    monkeypatch.setitem(sys.modules, "sglang.srt.arg_groups.model_overrides", mock.Mock())
    from sglang.srt.server_args import ServerArgs

    parser = argparse.ArgumentParser(allow_abbrev=False)
    ServerArgs.add_cli_args(parser)
    for words in documented("(?:python -m sglang.launch_server|sglang serve)"):
        parsed = parser.parse_args(words)
        if parsed.enable_hi_engram:
            options = json.loads(parsed.hi_engram_config)
            assert options["backend"] == "mneme"
            assert not parsed.disable_decode_cuda_graph
            assert not parsed.disable_prefill_cuda_graph
            if options.get("load_rows", True):
                assert parsed.watchdog_timeout >= engram._LOAD_SECONDS
        else:
            extra = json.loads(parsed.hicache_storage_backend_extra_config)
            check_adapter(extra["module_path"], extra["class_name"], extra)
    with pytest.raises(SystemExit):
        parser.parse_args(["--model-path", "MODEL", "--disable-cuda-graph"])


def test_the_documented_commands_of_vllm_parse(monkeypatch: pytest.MonkeyPatch) -> None:
    from vllm.platforms import current_platform

    # The parser's defaults need a device.
    monkeypatch.setattr(current_platform, "device_type", "cpu")
    from vllm.entrypoints.common.cli_args import make_arg_parser
    from vllm.utils.argparse_utils import FlexibleArgumentParser

    parser = make_arg_parser(FlexibleArgumentParser())
    for words in documented("vllm serve"):
        if transfer := parser.parse_args(words).kv_transfer_config:
            (tier,) = transfer.kv_connector_extra_config["secondary_tiers"]
            check_adapter(tier["module_path"], tier["type"], tier)


def test_the_documented_commands_of_lmcache_parse() -> None:
    from lmcache.cli.commands import register_commands
    from lmcache.v1.distributed.config import parse_args_to_config

    for words in documented("lmcache"):
        parser = argparse.ArgumentParser()
        register_commands(parser.add_subparsers(dest="command"), words)
        (adapter,) = parse_args_to_config(parser.parse_args(words)).l2_adapter_config.adapters
        check_adapter(adapter.module_path, adapter.class_name, adapter.adapter_params)
