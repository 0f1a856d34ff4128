"""The plug-in by which vLLM reads a model's n-gram rows from a table. See docs/engram-models.md.

Every process of vLLM imports this module. It stands outside the package `mneme`, so that a process
without a table loads nothing else.
"""

import os

VARIABLE = "MNEME_ENGRAM_TABLE"


def register() -> None:
    """The entry point. It does nothing unless `MNEME_ENGRAM_TABLE` names a table."""
    if not os.environ.get(VARIABLE):
        return
    try:
        from mneme_vllm import deepseek, embedding, scheduler

        embedding.install()
        deepseek.install()
        scheduler.install()
    except (ImportError, AttributeError) as error:
        raise unsupported(error) from error


def unsupported(error: Exception) -> RuntimeError:
    """The error for a release of vLLM that lacks a class, method or attribute."""
    return RuntimeError(
        f"{VARIABLE} is set, but this vLLM lacks what mneme overrides ({error}): install vLLM 0.36"
    )
