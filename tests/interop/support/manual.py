"""Reads the manual's examples, so that the checks run them as they stand."""

import re

from . import ROOT


def code_blocks(page: str, language: str) -> list[str]:
    """Returns a page's code blocks in one language. The path is relative to the repository."""
    blocks = re.findall(f"```{language}\n(.*?)```", (ROOT / page).read_text(encoding="utf-8"), re.DOTALL)
    assert blocks, f"{page} has no {language} block"
    return blocks
